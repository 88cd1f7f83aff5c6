"""Without coincurve, fastecdsa and miniupnpc, only secp256k1 keys and UPnP are refused."""

import importlib
import sys

import pytest
from libp2p.crypto.keys import KeyType
from libp2p.crypto.serialization import key_type_to_public_key_deserializer
from libp2p.security.noise.messages import NoiseHandshakePayload
from libp2p.security.noise.pb import noise_pb2

from p2pfl_torrent.overlay.host import DialError
from p2pfl_torrent.overlay.reach.port_mapping import PortMapping, PortMappingError
from tests.overlay.hosts import PATIENCE, a_host, a_pair, ask_echo

# The curve's generator, as a public key in libp2p's encoding.
SECP256K1_KEY = bytes.fromhex(
    "08021221 0279be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798"
)


def import_without(monkeypatch, name, package):
    """Import a module of libp2p again, while a package cannot be found."""
    monkeypatch.setattr(name, sys.modules[name])  # restores the attribute of its parent
    monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, package, None)
    return importlib.import_module(name)


@pytest.mark.parametrize(
    ("name", "package", "imported"),
    [
        ("libp2p.crypto.secp256k1", "coincurve", "coincurve"),
        ("libp2p.discovery.upnp.upnp", "miniupnpc", "miniupnpc"),
        ("libp2p.crypto.ecc", "fastecdsa", "SEC1Encoder"),
        ("libp2p.crypto.key_exchange", "fastecdsa", "int_bytelen"),
    ],
)
def test_other_libraries_do_not_get_the_placeholder(monkeypatch, name, package, imported):
    placeholder = getattr(import_without(monkeypatch, name, package), imported)
    with pytest.raises(ValueError, match=f"{package} is not installed"):
        placeholder()
    assert not [key for key, module in sys.modules.items() if module and key.startswith(package)]


async def test_a_secp256k1_key_ends_only_its_own_connection(monkeypatch):
    keys = import_without(monkeypatch, "libp2p.crypto.secp256k1", "coincurve")
    readers, kind = key_type_to_public_key_deserializer, KeyType.Secp256k1.value
    monkeypatch.setitem(readers, kind, keys.Secp256k1PublicKey.from_bytes)
    payload = noise_pb2.NoiseHandshakePayload(identity_key=SECP256K1_KEY, identity_sig=b"any")
    with pytest.raises(ValueError, match="coincurve is not installed"):
        NoiseHandshakePayload.deserialize(payload.SerializeToString())

    async with a_pair() as (ours, member), a_host() as stranger:
        serialize, key = NoiseHandshakePayload.serialize, stranger.libp2p.get_public_key()
        monkeypatch.setattr(
            NoiseHandshakePayload,
            "serialize",
            lambda own: payload.SerializeToString() if own.id_pubkey == key else serialize(own),
        )
        for dialler, listener in ((ours, stranger), (stranger, ours)):
            with pytest.raises(DialError):
                await dialler.connect(listener.peer_id, listener.addrs(), PATIENCE)
        assert ours.connected_peers() == {member.peer_id}
        assert await ask_echo(ours, member.peer_id, b"still here") == b"still here"


async def test_upnp_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "miniupnpc", None)
    with pytest.raises(PortMappingError, match="pip install miniupnpc"):
        await PortMapping({"127.0.0.1": 4001}).renew()
