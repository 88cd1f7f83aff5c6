"""User mistakes raise a P2PFLError with one sentence, and leave nothing running."""

import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from torch import nn

from p2pfl_torrent import AsyncPeer, P2PFLError, Peer, PeerConfig
from p2pfl_torrent.config.swarm_secret import without_secret
from p2pfl_torrent.core.errors import ConfigError, GenesisMismatchError, JoinError
from p2pfl_torrent.overlay.host import HostError
from p2pfl_torrent.overlay.identity import IdentityError
from p2pfl_torrent.peer.node.temporary_directories import directories
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.store import StoreError
from tests.peer.disks import write_private
from tests.peer.swarms import ANY_SECRET, SECRET

UNKNOWN_PEER = "12D3KooWGQmdpzHXCqLno4mMxWXKNFQHASBeF99gTm2JR8Vu5Bdc"


def config(**values: object) -> PeerConfig:
    return PeerConfig().with_values(
        federate__join_timeout=100.0, topology__max_connection_attempts=1, **values
    )


@pytest.fixture(autouse=True)
def _nothing_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Check that a failure leaves neither threads nor temporary directories behind."""
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    before = set(threading.enumerate())  # on Windows, pytest's time limit is a thread
    yield
    assert [t for t in threading.enumerate() if t.name == "p2pfl-torrent"] == []
    # trio keeps idle worker threads for later calls. They are daemons, so the program can end.
    assert [t for t in threading.enumerate() if not t.daemon and t not in before] == []
    directories.count_peer()  # a cancelled member keeps its directory until the next peer
    assert list(temporary.iterdir()) == []


def failure(kind: type[P2PFLError], config: PeerConfig, model: nn.Module | None = None) -> str:
    """Return the message of the error with which the peer fails to start."""
    with pytest.raises(kind) as caught, Peer(config, model or nn.Linear(4, 2)):
        raise AssertionError("it came up")
    assert type(caught.value) is kind
    return str(caught.value)


@asynccontextmanager
async def first_member() -> AsyncIterator[str]:
    """Run a member that waits for a second one, and yield its address."""
    send_address, receive_address = trio.open_memory_channel[str](1)
    peer = AsyncPeer(config(), nn.Linear(4, 2), on_address=send_address.send_nowait)

    async def wait() -> None:
        async with peer:
            raise AssertionError("a second member came")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        yield await receive_address.receive()
        nursery.cancel_scope.cancel()


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("values", "model", "difference"),
    [
        (
            {"federate__total_round_num": 4},
            nn.Linear(4, 2),
            "federate.total_round_num is 4 here and 10 there",
        ),
        (
            {},
            nn.Linear(4, 3),
            "the model's tensor 'weight' is F32[3, 4] here and F32[2, 4] there (if the head "
            "differs, the sites probably have different classes)",
        ),
        (
            {"chunk__include": ["weight"]},
            nn.Linear(4, 2),
            "the model has 1 tensor here and 2 there: 'bias' F32[2] is only there",
        ),
    ],
    ids=["genesis", "shape", "tensor"],
)
async def test_other_terms_or_another_model(
    values: dict[str, object], model: nn.Module, difference: str
) -> None:
    async with first_member() as address:
        other = config(network__bootstrap=[address], **values)
        message = await trio.to_thread.run_sync(failure, GenesisMismatchError, other, model)
    assert message == (
        f"The swarm 'swarm' at {without_secret(address)} has other terms: {difference}. Use the "
        "same configuration and model as its members, or another swarm.name for a swarm of your "
        "own."
    )


def test_missing_arguments() -> None:
    assert "check include and exclude" in failure(ConfigError, config(chunk__exclude=["*"]))
    assert "reset: pass your optimizer" in failure(ConfigError, config(federate__on_merge="reset"))


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("identity.key", b"", "identity.key is damaged: restore it from a backup"),
        ("chunks.sqlite", b"", "has lost its identity.key: restore it from a backup"),
    ],
)
def test_a_missing_or_damaged_key(name: str, content: bytes, message: str, tmp_path: Path) -> None:
    state = tmp_path / "state"
    state.mkdir()
    write_private(state / name, content)
    assert message in failure(IdentityError, config(storage__state_dir=str(state)))
    assert {path.name for path in state.iterdir()} - {"lock"} == {name}


@pytest.mark.parametrize("below", ["", "folder"])
def test_a_state_directory_that_is_a_file(below: str, tmp_path: Path) -> None:
    file = tmp_path / "state"
    file.write_text("mine")
    message = failure(StoreError, config(storage__state_dir=str(file / below)))
    assert message.startswith("state_dir: ")
    assert "a file is in its way" in message
    assert file.read_text() == "mine"


def taken_port() -> socket.socket:
    """A listening port on this machine."""
    return socket.create_server(("127.0.0.1", 0))


def test_a_taken_port() -> None:
    with taken_port() as other:
        port = other.getsockname()[1]
        listen = f"/ip4/127.0.0.1/tcp/{port}"
        message = failure(HostError, config(network__listen=[listen]))
    assert message.startswith(f"Port {port} on 127.0.0.1 is taken: listen on another")


@pytest.mark.real_time
async def test_an_async_peer_raises_the_same_error() -> None:
    with taken_port() as other:
        port = other.getsockname()[1]
        listen = f"/ip4/127.0.0.1/tcp/{port}"
        with pytest.raises(HostError, match=rf"^Port {port} on 127\.0\.0\.1 is taken"):
            async with AsyncPeer(config(network__listen=[listen]), nn.Linear(4, 2)):
                raise AssertionError("it came up")


def test_an_address_without_a_peer() -> None:
    with socket.socket() as bound:  # bound, but not listening
        bound.bind(("127.0.0.1", 0))
        address = f"/ip4/127.0.0.1/tcp/{bound.getsockname()[1]}/p2p/{UNKNOWN_PEER}"
        message = failure(JoinError, config(network__bootstrap=[address + ANY_SECRET]))
    assert message == (
        f"No bootstrap peer could be reached after 1 attempt: {address}: Connection refused. "
        "Check network.bootstrap, and that the peer there is running."
    )


@pytest.mark.real_time
async def test_an_address_with_another_peer() -> None:
    async with first_member() as actual:
        prefix, _, peer_id = without_secret(actual).rpartition("/")
        address = f"{prefix}/{UNKNOWN_PEER}"
        wrong = config(network__bootstrap=[address + ANY_SECRET])
        message = await trio.to_thread.run_sync(failure, JoinError, wrong)
    assert f"1 attempt: {address}: the peer that answers there is {peer_id}. Check" in message


@pytest.mark.real_time
async def test_a_peer_may_list_itself_as_bootstrap_node(tmp_path: Path) -> None:
    """So all members may have the same configuration."""
    address = f"/ip4/127.0.0.1/tcp/4001/p2p/{identity_of(tmp_path)}"
    mine = config(network__bootstrap=[address + ANY_SECRET], storage__state_dir=str(tmp_path))
    mine = mine.with_values(federate__join_timeout=0.5)
    message = await trio.to_thread.run_sync(failure, JoinError, mine)
    assert message.startswith("Only 1 of 2 members came within 0.5 s")


@pytest.mark.real_time
@pytest.mark.thorough
async def test_the_first_listed_member_waits_for_the_others(tmp_path: Path) -> None:
    """Each member has the same list of addresses, and the others do not run yet."""
    here, there = (identity_of(tmp_path / name) for name in ("here", "there"))
    listed = [f"/ip4/127.0.0.1/tcp/{port}/p2p/{peer}" for port, peer in ((4001, here), (9, there))]
    mine = config(
        network__bootstrap=listed,
        security__secret=SECRET,
        storage__state_dir=str(tmp_path / "here"),
    )
    mine = mine.with_values(federate__join_timeout=0.5)
    message = await trio.to_thread.run_sync(failure, JoinError, mine)
    assert message.startswith("Only 1 of 2 members came within 0.5 s")
