"""Only the holders of a swarm's secret can join it, or learn anything about it."""

import copy
import io
import re
import shlex
import traceback
import unicodedata
from contextlib import aclosing, suppress
from functools import partial

import pytest
import torch
import trio
import yaml

from p2pfl_torrent import (
    AsyncPeer,
    ConfigError,
    JoinError,
    JoinRefused,
    P2PFLWarning,
    PeerConfig,
    agree,
)
from p2pfl_torrent.cli import main
from p2pfl_torrent.config.swarm_secret import (
    DRAWN_VARIABLE,
    SECRET_VARIABLE,
    launcher_variables,
    new_secret,
    secret_in,
    secret_in_variable,
    without_secret,
)
from p2pfl_torrent.core.membership.credentials import OTHER_SECRET
from p2pfl_torrent.core.parsing.user_input import MAX_COMPOSED
from p2pfl_torrent.overlay.host import open_host
from p2pfl_torrent.overlay.identity import Identity
from p2pfl_torrent.overlay.parallel.messages import PROTOCOL_ID as PARALLEL
from p2pfl_torrent.overlay.reach.autonat import DIAL_BACK
from p2pfl_torrent.overlay.reach.circuits import STOP
from p2pfl_torrent.overlay.stream import StreamBroken
from p2pfl_torrent.peer.bootstrap_node import serve_bootstrap
from p2pfl_torrent.peer.export.model_export import export_model
from p2pfl_torrent.peer.node.local_peer import AddressPrinter
from p2pfl_torrent.protocols.admission_protocol import PROTOCOL_ID as ADMISSION
from p2pfl_torrent.wording import printable
from tests.peer.swarms import identities, until

TYPED = "correct horse battery staple"
OTHER = "another secret that is long enough"
LOOPBACK = ["/ip4/127.0.0.1/tcp/0"]
ADDRESS = "/ip4/127.0.0.1/tcp/1/p2p/12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"


class Site:
    """Adds its number to its weight in each of two rounds."""

    def __init__(self, number, *sources, **keys):
        self.printed = []
        self.model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(self.model.weight)
        keys = {name.replace("__", "."): value for name, value in keys.items()}
        self.peer = AsyncPeer(
            [*sources, {"rounds": 2, "peers": 2, **keys}],
            self.model,
            on_address=AddressPrinter(self.printed.append),
        )
        self.events = self.peer.events()
        self.number = number

    async def run(self):
        async with self.peer as peer, aclosing(peer.rounds()) as rounds:
            async for _ in rounds:
                self.model.weight.data += self.number
                await peer.exchange(1)

    async def start(self, nursery):
        nursery.start_soon(self.run)
        await until(lambda: bool(self.peer.addrs))
        return self.peer.addrs[0]

    @property
    def weight(self):
        return self.model.weight.item()


async def start_node(nursery, state_dir=None):
    found = []
    nursery.start_soon(partial(serve_bootstrap, LOOPBACK, state_dir, found.extend))
    await until(lambda: bool(found))
    return found[0]


async def run_all(*sites):
    async with trio.open_nursery() as nursery:
        for site in sites:
            nursery.start_soon(site.run)
    return [site.weight for site in sites]


async def refusal_of(site, kind=JoinError):
    with pytest.raises(kind) as raised:
        await site.run()
    return str(raised.value)


async def test_the_printed_address_admits_a_site_and_pastes_without_quotes():
    async with trio.open_nursery() as nursery:
        first = Site(1)
        address = await first.start(nursery)
        second = Site(2, address=address)
        await second.run()

    assert (first.weight, second.weight) == (3, 3)
    assert re.fullmatch("[a-z2-7]{32}", secret_in(address))
    assert secret_in(second.peer.addrs[0]) == secret_in(address)
    assert shlex.quote(address) == address
    assert yaml.safe_load(f"[{address}]") == [address]


@pytest.mark.parametrize("source", ["key", "variable", "key before variable"])
async def test_a_key_comes_before_the_address_and_no_given_secret_is_printed(
    source, monkeypatch, tmp_path
):
    keys = {"security__secret": TYPED} if "key" in source else {}
    if "variable" in source:
        monkeypatch.setenv(SECRET_VARIABLE, TYPED)
    async with trio.open_nursery() as nursery:
        first = Site(1, state_dir=str(tmp_path), **keys)
        address = await first.start(nursery)
        if source == "key before variable":
            monkeypatch.setenv(SECRET_VARIABLE, OTHER)
        other = f"/secret/{new_secret()}" if keys else ""
        second = Site(2, address=address + other, **keys)
        await second.run()

    assert (first.weight, second.weight) == (3, 3)
    assert not secret_in(address)
    assert not secret_in(second.peer.addrs[0])
    assert not any(TYPED.encode() in path.read_bytes() for path in files_in(tmp_path))

    monkeypatch.delenv(SECRET_VARIABLE, raising=False)
    assert "not stored there" in await refusal_of(Site(1, state_dir=str(tmp_path)), ConfigError)


async def test_a_short_secret_is_refused(monkeypatch):
    with pytest.raises(ConfigError, match=r"security.secret needs 22 to") as raised:
        Site(1, security__secret="hunter2hunter2")
    monkeypatch.setenv(SECRET_VARIABLE, "hunter2hunter2")
    message = await refusal_of(Site(1), ConfigError)

    assert message.startswith(f"{SECRET_VARIABLE} needs 22 to")
    assert "hunter2" not in f"{message} {raised.value}"


@pytest.mark.parametrize(
    "keys",
    [{"security__secret": OTHER}, {"security__admission": "open"}],
    ids=["wrong secret", "open"],
)
async def test_a_stranger_gets_one_sentence_and_no_detail(keys):
    async with trio.open_nursery() as nursery:
        first = Site(1, swarm__name="hidden-name")
        address = await first.start(nursery)
        place = without_secret(address)
        for name in ("hidden-name", "swarm"):  # a right guess gets the same answer
            stranger = Site(9, address=place, swarm__name=name, **keys)
            assert await refusal_of(stranger) == f"{place} refused: {OTHER_SECRET}"
        await until(lambda: any(isinstance(each, JoinRefused) for each in first.events.drain()))
        await Site(2, address=address, swarm__name="hidden-name").run()
    assert first.weight == 3


async def test_a_stranger_is_offered_no_protocol_of_the_swarm():
    async with trio.open_nursery() as nursery, open_host(Identity.ephemeral(), []) as stranger:
        first = Site(1)
        address = await first.start(nursery)
        await until(lambda: first.peer._runner.snapshot() is not None)
        await trio.sleep(1)
        await stranger.connect(first.peer.peer_id, [without_secret(address)], 10)
        protocols = set(filter(None, first.peer._runner.local.host.libp2p.multiselect.handlers))
        offered = set()
        for protocol in protocols:
            with suppress(StreamBroken):
                await stranger.open_stream(first.peer.peer_id, protocol, 10)
                offered.add(protocol)
        nursery.cancel_scope.cancel()
    assert len(protocols) > 8
    assert offered == {ADMISSION, DIAL_BACK, STOP, PARALLEL}  # three are for nodes


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ({"address": ADDRESS}, "the whole address"),
        ({"network__lan": True}, SECRET_VARIABLE),
        ({"address": [f"{ADDRESS}/secret/{c * 32}" for c in "ab"]}, "different secrets"),
    ],
    ids=["address", "lan", "two secrets"],
)
async def test_a_site_without_one_secret_is_refused_before_it_listens(keys, advice, tmp_path):
    site = Site(1, state_dir=str(tmp_path / "state"), **keys)
    assert advice in await refusal_of(site, ConfigError)
    assert not site.peer.addrs
    assert not (tmp_path / "state").exists()


async def test_an_open_swarm_is_joined_only_on_request():
    async with trio.open_nursery() as nursery:
        first = Site(1, security__admission="open")
        address = await first.start(nursery)
        assert not secret_in(address)
        refusal = await refusal_of(Site(2, address=address, security__secret=TYPED))
        assert "security.admission: open" in refusal
        await Site(2, address=address, security__admission="open").run()
    assert first.weight == 3


async def test_sites_with_their_own_secret_can_use_two_nodes():
    async with trio.open_nursery() as nursery:
        nodes = [await start_node(nursery) for _ in range(2)]
        sites = [Site(number, address=nodes, security__secret=TYPED) for number in (1, 2)]
        assert await run_all(*sites) == [3, 3]
        nursery.cancel_scope.cancel()


async def test_a_node_keeps_its_secret_and_reads_the_variable(tmp_path, monkeypatch):
    addresses = []
    for has_variable in (False, False, True):
        if has_variable:
            monkeypatch.setenv(SECRET_VARIABLE, TYPED)
        async with trio.open_nursery() as nursery:
            addresses.append(await start_node(nursery, tmp_path))
            assert await run_all(*(Site(n, address=addresses[-1]) for n in (1, 2))) == [3, 3]
            nursery.cancel_scope.cancel()
    assert secret_in(addresses[0])
    assert addresses == [addresses[0], addresses[0], without_secret(addresses[0])]


@pytest.mark.parametrize("keys", [{"security__secret": OTHER}, {"security__admission": "open"}])
async def test_a_stranger_cannot_occupy_a_name_at_a_node(keys):
    async with trio.open_nursery() as nursery:
        node = await start_node(nursery)
        stranger = Site(9, address=without_secret(node), peers=5, **keys)
        await stranger.start(nursery)
        await until(lambda: stranger.peer._runner.snapshot() is not None)
        assert await run_all(*(Site(number, address=node) for number in (1, 2))) == [3, 3]
        assert len(stranger.peer.statistics().members) == 1
        nursery.cancel_scope.cancel()


async def test_two_studies_of_init_stay_apart_at_one_node(tmp_path):
    async with trio.open_nursery() as nursery:
        node = await start_node(nursery)
        files = [tmp_path / "one.yaml", tmp_path / "other.yaml"]
        for file in files:
            assert main(["init", str(file), "--yes", "--bootstrap", node]) == 0
            assert secret_in(node) not in file.read_text()
            assert not file.stat().st_mode & 0o077
        sites = [Site(n, file) for n, file in zip((1, 10, 2, 20), files * 2, strict=True)]
        assert await run_all(*sites) == [3, 30, 3, 30]
        nursery.cancel_scope.cancel()


async def test_a_restart_needs_no_address_and_a_new_secret_can_be_set(tmp_path):
    folders = [{"state_dir": str(tmp_path / name)} for name in "ab"]
    async with trio.open_nursery() as nursery:
        address = await Site(1, **folders[0]).start(nursery)
        await Site(2, address=address, **folders[1]).run()

    again = [Site(n, rounds=3, **folder) for n, folder in enumerate(folders, 1)]
    assert await run_all(*again) == [4.5, 4.5]
    assert again[0].peer.addrs[0] == address

    keys = {"rounds": 4, "security__secret": TYPED}
    assert await run_all(*(Site(n, **keys, **each) for n, each in enumerate(folders, 1))) == [6, 6]


async def test_a_stored_open_run_continues_and_says_that_it_is_open(tmp_path, monkeypatch):
    folders = [{"state_dir": str(tmp_path / name)} for name in "ab"]
    async with trio.open_nursery() as nursery:
        address = await Site(1, security__admission="open", **folders[0]).start(nursery)
        await Site(2, address=address, security__admission="open", **folders[1]).run()

    with pytest.raises(ConfigError, match="holds an open run"):
        Site(1, security__secret=TYPED, **folders[0])
    monkeypatch.setenv(SECRET_VARIABLE, TYPED)
    with pytest.raises(ConfigError, match=f"which {SECRET_VARIABLE} cannot close"):
        Site(1, **folders[0])
    monkeypatch.setenv(DRAWN_VARIABLE, "1")  # as under `run` and the testnet
    with pytest.warns(P2PFLWarning, match="stays open"):
        weights = await run_all(
            Site(1, rounds=3, **folders[0]), Site(2, rounds=3, address=address, **folders[1])
        )
    assert weights == [4.5, 4.5]


async def test_sites_on_loopback_print_no_secret_and_find_it_by_the_peer_id(tmp_path, monkeypatch):
    async with trio.open_nursery() as nursery:
        first = Site(1, peers=3)
        await first.start(nursery)
        second = Site(2, peers=3, address=first.printed)
        await second.start(nursery)
        with monkeypatch.context() as other_user:
            other_user.setenv("XDG_STATE_HOME", str(tmp_path))
            refusal = await refusal_of(Site(9, address=first.printed), ConfigError)
        await Site(3, peers=3, address=second.printed).run()

    assert first.weight == 4
    assert "only for the same user on the same machine" in refusal
    for site in (first, second):
        assert secret_in(site.peer.addrs[0])
        assert site.printed == [without_secret(site.peer.addrs[0])]


@pytest.mark.parametrize("cause", ["other machines", "no home"])
async def test_only_the_site_that_has_drawn_the_secret_prints_it(cause, tmp_path, monkeypatch):
    keys = {"network__announce": "/dns4/localhost/tcp/1"} if cause == "other machines" else {}
    if cause == "no home":
        (tmp_path / "file").touch()
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    folders = [{"state_dir": str(tmp_path / name), **keys} for name in "ab"]
    async with trio.open_nursery() as nursery:
        first = Site(1, **folders[0])
        secret = secret_in(await first.start(nursery))
        [place] = first.peer._runner.local.host.addrs()
        second = Site(2, address=f"{place}/secret/{secret}", **folders[1])
        await second.start(nursery)
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        again = [Site(number, **folder) for number, folder in enumerate(folders, 1)]
        for site in again:
            await site.start(nursery)
        nursery.cancel_scope.cancel()

    printed = [secret_in(site.printed[0]) for site in (first, second, *again)]
    assert printed == [secret, "", secret, ""]


async def test_an_old_address_does_not_lead_to_the_next_run_in_its_directory(tmp_path):
    async with trio.open_nursery() as nursery:
        first = Site(1, state_dir=str(tmp_path))
        await first.start(nursery)
        nursery.cancel_scope.cancel()
    (tmp_path / "secret").write_text(new_secret())

    assert "has no secret" in await refusal_of(Site(2, address=first.printed), ConfigError)


async def test_a_variable_that_contradicts_the_address_or_the_state_changes_nothing(
    tmp_path, monkeypatch
):
    async with trio.open_nursery() as nursery:
        address = await Site(1, state_dir=str(tmp_path)).start(nursery)
        nursery.cancel_scope.cancel()
    before = {path: path.read_bytes() for path in files_in(tmp_path)}

    monkeypatch.setenv(SECRET_VARIABLE, OTHER)
    for keys in ({"address": address}, {"state_dir": str(tmp_path)}):
        refusal = await refusal_of(Site(1, **keys), ConfigError)
        assert refusal.startswith(f"{SECRET_VARIABLE} has another secret than the")
    assert {path: path.read_bytes() for path in files_in(tmp_path)} == before

    for variables in ({SECRET_VARIABLE: secret_in(address)}, launcher_variables(OTHER)):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        async with trio.open_nursery() as nursery:
            await Site(1, state_dir=str(tmp_path)).start(nursery)
            nursery.cancel_scope.cancel()
        assert (tmp_path / "secret").read_text() == secret_in(address)


@pytest.mark.parametrize(
    "text",
    [
        "${P2PFL_TORRENT_SECRET}",
        "${oc.env:SWARM_SECRET,none}",
        "study-1-${SWARM_SECRET_2027}",
        "$SWARM_SECRET_OF_THE_STUDY",
        "$env:SWARM_SECRET_OF_STUDY",
        "$(cat /run/secrets/swarm)",
        "%SWARM_SECRET_OF_THE_STUDY%",
        "{{ vault_swarm_secret }}",
        "${{ secrets.SWARM_SECRET }}",
        "<the secret of your swarm>",
        "P2PFL_TORRENT_SECRET_VALUE",
        "CHANGE_ME_TO_SOMETHING_RANDOM",
        "your-long-random-secret-1",
        "x" * 32,
    ],
)
def test_a_placeholder_is_no_secret(text, monkeypatch):
    with pytest.raises(ConfigError, match=r"security\.secret is a placeholder"):
        PeerConfig.from_mapping({"security.secret": text})
    monkeypatch.setenv(SECRET_VARIABLE, text)
    with pytest.raises(ConfigError, match=f"{SECRET_VARIABLE} is a placeholder"):
        secret_in_variable()


@pytest.mark.parametrize(
    "text",
    ["$k9Lw2{Qz7%mB1<xR4>tN8&e", "Zm9vYmFy+/x1Qq8sLw0pT3vN==", "0f" * 3 + "9a7c41e5d2b86f30"],
)
def test_a_random_secret_may_have_any_characters(text):
    assert PeerConfig.from_mapping({"security.secret": text}).security.secret == text


@pytest.mark.parametrize(
    "form", ['"{}"', "'{}'", "{}.", "`{}`.", "\u201c{}.\u201d", "<{}>", "['{}']"]
)
def test_an_address_may_be_copied_with_its_punctuation(form):
    for address in (ADDRESS, f"{ADDRESS}/secret/{new_secret()}"):
        config = PeerConfig.from_mapping({"address": form.format(address)})
        assert config.network.bootstrap == [address]


@pytest.mark.parametrize("key", ["security.secret", "swarm.name", "swarm.site_name"])
def test_a_very_long_text_is_refused_before_it_is_normalised(key, monkeypatch):
    lengths = []
    normalize = unicodedata.normalize

    def measure(form, text):
        lengths.append(len(text))
        return normalize(form, text)

    monkeypatch.setattr(unicodedata, "normalize", measure)
    with pytest.raises(ConfigError):
        PeerConfig.from_mapping({key: "a" + "\u0301\u0316" * 5000})
    assert max(lengths, default=0) <= MAX_COMPOSED


def test_a_name_may_have_the_joiners_of_its_script():
    name = "\u0622\u0632\u0645\u0627\u06cc\u0634\u200c\u06af\u0627\u0647"
    assert PeerConfig.from_mapping({"site": name}).swarm.site_name == printable(name) == name
    with pytest.raises(ConfigError):  # it would look like another site's name
        PeerConfig.from_mapping({"site": "nor\u200cth"})


def test_init_keeps_the_file_with_the_secret_out_of_git(tmp_path):
    (tmp_path / ".gitignore").write_text("*.pt")
    for name in ("swarm.yaml", "study [2].yaml"):
        assert main(["init", str(tmp_path / name), "--yes"]) == 0
    rules = (tmp_path / ".gitignore").read_text().splitlines()
    assert rules == ["*.pt", "/swarm.yaml", r"/study\ \[2\].yaml"]


@pytest.mark.parametrize("policy", ["open", "allowlist"])
async def test_a_stranger_cannot_occupy_the_name_of_a_listed_swarm(policy, tmp_path):
    *listed, intruder = identities(tmp_path, 3)

    def site(number, admission, allow, **keys):
        keys |= {"security__admission": admission, "security__allow": allow}
        return Site(number, address=node, state_dir=str(tmp_path / str(number)), **keys)

    async with trio.open_nursery() as nursery:
        node = without_secret(await start_node(nursery))
        stranger = site(3, policy, [] if policy == "open" else [*listed, intruder], peers=3)
        await stranger.start(nursery)
        await until(lambda: stranger.peer._runner.snapshot() is not None)
        assert await run_all(*(site(number, "allowlist", listed) for number in (1, 2))) == [3, 3]
        nursery.cancel_scope.cancel()


def files_in(folder):
    return [path for path in folder.rglob("*") if path.is_file()]


async def test_only_one_private_file_has_the_secret(tmp_path, capsys):
    def keys(name):
        run_dir = str(tmp_path / "runs" / name)
        return {"state_dir": str(tmp_path / name), "storage__run_dir": run_dir}

    async with trio.open_nursery() as nursery:
        address = await Site(1, **keys("a")).start(nursery)
        second = Site(2, address=address, **keys("b"))
        await second.run()
    export_model(tmp_path / "b", tmp_path / "model.safetensors")

    secret = secret_in(address)
    holders = [path for path in files_in(tmp_path) if secret.encode() in path.read_bytes()]
    assert sorted(holders) == [tmp_path / "a" / "secret", tmp_path / "b" / "secret"]
    assert not holders[0].stat().st_mode & 0o077
    shown = (
        second.peer,
        second.peer._runner.config,
        second.peer._runner.local,
        second.events.drain(),
    )
    assert secret not in repr(shown)


SECRET = "s3cr3ts3cr3ts3cr3ts3cr3ts3cr3tzz"


def test_a_configuration_keeps_its_secret_without_showing_it():
    config = PeerConfig.from_mapping(
        {"address": f"{ADDRESS}/secret/{SECRET}", "security.secret": SECRET}
    )
    assert SECRET not in repr(config)
    assert copy.deepcopy(config) == PeerConfig.from_mapping(config.to_mapping()) == config


@pytest.mark.parametrize(
    "text",
    [
        f"address: {ADDRESS}/secret/{SECRET[:-3]}",
        f"address: {ADDRESS}/secrt/{SECRET}",
        f"address: {ADDRESS[:-3]}/secret/{SECRET}",
        f"address: {ADDRESS[1:]}/secret/{SECRET}",
        f"listen: {ADDRESS}/secret/{SECRET}",
        f"rounds: {ADDRESS[:20]}/secret/{SECRET}",
        f"security:\n  secret:{SECRET}",
        f"security: {{secret:{SECRET}}}",
        f"security: {{secret: [{SECRET}]}}",
        f"security: {{secert: {SECRET}}}",
        f"security: {{secret: {SECRET}, admission: open}}",
    ],
)
def test_no_error_shows_the_secret(text, tmp_path):
    (tmp_path / "swarm.yaml").write_text(text)
    with pytest.raises(ConfigError) as raised:
        PeerConfig.load(tmp_path / "swarm.yaml")
    error = raised.value
    assert SECRET[:12] not in "".join(traceback.format_exception(type(error), error, None))


def test_a_pickled_agreement_has_no_secret():
    config = {"security.secret": SECRET, "bittorrent.enable": False}
    common = agree(f"{ADDRESS}/secret/{SECRET}", sums={"n": 1}, config=config)
    file = io.BytesIO()
    torch.save(common, file)

    assert SECRET.encode() not in file.getvalue()
    assert copy.deepcopy(common).config == common.config
    assert common.config["security"] == {"secret": SECRET}


def test_a_usage_error_does_not_show_the_secret(capsys):
    with suppress(SystemExit):
        main(["bootstrap", f"{ADDRESS}/secret/{SECRET}"])
    error = capsys.readouterr().err
    assert ADDRESS in error
    assert SECRET not in error
