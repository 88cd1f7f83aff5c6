"""Real peers refuse the keys of virtual fleets, wherever somebody has copied them."""

import pytest
import torch

from p2pfl_torrent import ConfigError, Peer, PeerConfig, cli
from p2pfl_torrent.overlay.identity import (
    VIRTUAL_KEYS,
    Identity,
    is_signed_by,
    is_virtual_key,
    verify,
    virtual_seed,
)
from p2pfl_torrent.peer.node.admission_controller import AdmissionController
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.peer.setup.authority import Authority

VIRTUAL = Identity(virtual_seed(7))
REAL = Identity(bytes(32)).peer_id
REFUSAL = "has a key of virtual fleets"


def test_each_seed_gives_a_virtual_key_and_the_keys_never_change():
    assert all(is_virtual_key(Identity(virtual_seed(n)).peer_id) for n in range(VIRTUAL_KEYS))
    assert not any(map(is_virtual_key, [REAL, "no PeerId"]))
    assert VIRTUAL.peer_id == "12D3KooWPYzE4BkUC7ciyzG7b3uVo2HvG9eQnJUMi8rGdNB93pBC"


def test_no_peer_or_bootstrap_node_starts_with_a_copied_key(tmp_path, capsys):
    identity_of(tmp_path, VIRTUAL)
    with pytest.raises(ConfigError, match=REFUSAL):
        Peer({"storage.state_dir": str(tmp_path)}, torch.nn.Linear(2, 2)).__enter__()
    assert cli.main(["bootstrap", "--listen", "/ip4/127.0.0.1/tcp/0", "--state", str(tmp_path)])
    assert REFUSAL in capsys.readouterr().err


@pytest.mark.parametrize(
    "keys",
    [
        {"swarm.sites": {"north": REAL, "south": VIRTUAL.peer_id}},
        {"security.allow": [REAL, VIRTUAL.peer_id], "security.admission": "allowlist"},
        {"security.authorities": [VIRTUAL.peer_id], "security.admission": "invitation"},
    ],
)
def test_a_setting_may_not_list_one(keys, tmp_path):
    with pytest.raises(ConfigError, match=f"{next(iter(keys))} {REFUSAL}"):
        AdmissionController(PeerConfig.from_mapping(keys), REAL, (), tmp_path)


def test_an_open_swarm_takes_neither_its_streams_nor_its_signatures(tmp_path):
    admission = AdmissionController(
        PeerConfig().with_values(security__admission="open"), REAL, (), tmp_path
    )
    assert admission.is_allowed(REAL)
    assert not admission.is_allowed(VIRTUAL.peer_id)
    signed = VIRTUAL.peer_id, b"a member's record", VIRTUAL.sign(b"a member's record")
    assert is_signed_by(*signed)
    assert not verify(*signed)


def test_it_gets_no_invitation(tmp_path):
    keys = {"security.authorities": [identity_of(tmp_path)], "security.admission": "invitation"}
    with pytest.raises(ConfigError, match=REFUSAL):
        Authority(PeerConfig.from_mapping(keys), tmp_path).invite(VIRTUAL.peer_id, 1)
