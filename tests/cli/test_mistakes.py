"""Common mistakes, in real processes: each gives one sentence and leaves no files behind."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from p2pfl_torrent.config.swarm_secret import without_secret
from tests.forked import Program
from tests.peer.swarms import ANY_SECRET

PREFIX = "p2pfl-torrent: "
STRANGER = "12D3KooWGQmdpzHXCqLno4mMxWXKNFQHASBeF99gTm2JR8Vu5Bdc"
KEPT_FILES = ("identity.key", "lock", "peer-id.txt", "ports.json", "secret", "secret-received")
KEY = bytes.fromhex("08011220") + bytes(range(32))  # a private key as libp2p writes it
SWARM = "federate: {client_num: 2, join_timeout: 600.0, total_round_num: 3}\n"
ONCE = "topology: {max_connection_attempts: 1}\n"  # other tests cover repeated attempts


@dataclass(frozen=True, slots=True)
class Failure:
    """The result of a command that failed.

    Attributes:
        sentence: the one line on stderr, without the program's name.
        view: the lines on stdout.
        files: the files in its working directory, except the configuration.
    """

    code: int
    sentence: str
    view: list[str]
    files: set[str]


class CommandRunner:
    """Runs commands in one folder, and checks that they leave no temporary files."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "working"
        self.folder.mkdir()
        self._temporary = folder / "temporary"
        self._temporary.mkdir()

    def write(self, name: str, content: bytes, mode: int = 0o600) -> None:
        """Write a file into the folder."""
        path = self.folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content)
        path.chmod(mode)

    def run(self, *arguments: str, config: str = "") -> Failure:
        """Run a command that must fail; ``config`` is the text of swarm.yaml, by default empty."""
        (self.folder / "swarm.yaml").write_text(config or "{}")
        temporary = {"TMPDIR": str(self._temporary)}
        with Program(
            "p2pfl_torrent", *arguments, cwd=self.folder, environment=temporary
        ) as process:
            out, errors = process.communicate()
        with pytest.raises(ProcessLookupError):  # no process of the session is left
            os.killpg(process.pid, 0)
        assert list(self._temporary.iterdir()) == []
        [line] = errors.splitlines()
        assert line.startswith(PREFIX)
        assert line[-1] in ".?"
        assert not any(word in out + line for word in ("Traceback", "Error", "xception", "This is"))
        found = {str(path.relative_to(self.folder)) for path in self.folder.rglob("*")}
        return Failure(
            process.wait(),
            line.removeprefix(PREFIX),
            out.splitlines(),
            found - {"swarm.yaml"},
        )


@pytest.fixture
def runner(tmp_path: Path) -> CommandRunner:
    return CommandRunner(tmp_path)


@dataclass(frozen=True, slots=True)
class FirstMember:
    """A running member that waits for a second one."""

    address: str
    state: Path

    @property
    def listen(self) -> str:
        """Its address without its PeerId."""
        return self.address.partition("/p2p/")[0]

    @property
    def peer_id(self) -> str:
        """Its PeerId."""
        return without_secret(self.address).rpartition("/")[2]


@pytest.fixture(scope="module")
def first_member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FirstMember]:
    folder = tmp_path_factory.mktemp("founder")
    (folder / "swarm.yaml").write_text(SWARM)
    arguments = ["join", "swarm.yaml", "--part", "1/2", "--state", "state"]
    with Program("p2pfl_torrent", *arguments, cwd=folder) as process:
        address = process.stdout.readline().rstrip("\n")
        assert "joined swarm" in process.stdout.readline()
        yield FirstMember(address, folder / "state")
        assert process.poll() is None  # no other peer's mistake has ended it
        process.send_signal(signal.SIGINT)
        assert process.wait() == 130


JOIN = ("join", "swarm.yaml", "--part", "2/2")
STATE = ("--state", "state")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("config", "difference"),
    [
        (
            "federate: {client_num: 2, join_timeout: 600.0, total_round_num: 4}\nswarm: {seed: 5}",
            "federate.total_round_num is 4 here and 3 there; swarm.seed is 5 here and 0 there",
        ),
        (
            f"{SWARM}chunk: {{exclude: ['linear2.*']}}",
            "the model has 6 tensors here and 8 there: 'linear2.weight' F32[10, 64] is only there",
        ),
    ],
    ids=["genesis", "model"],
)
def test_a_different_genesis_or_model(
    config: str, difference: str, first_member: FirstMember, runner: CommandRunner
) -> None:
    result = runner.run(*JOIN, *STATE, "--bootstrap", first_member.address, config=config)
    assert result.code == 1
    place = without_secret(first_member.address)
    assert result.sentence == (
        f"The swarm 'swarm' at {place} has other terms: {difference}. Use the same "
        "configuration and model as its members, or another swarm.name for a swarm of your own."
    )
    # The state directory was asked for, and the next attempt can use it.
    assert result.files == {"state", *(f"state/{name}" for name in KEPT_FILES)}
    [address] = result.view
    assert "/p2p/" in address


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("config", "sentence"),
    [
        ("", "Choose the part of the data that this peer trains on: --part K/2 with K from 1 to 2, "
         "or task.part in the configuration."),
        ("task: {part: 3}", "task.part is 3, but the data is split into 2 parts."),
        ("tasks: {part: 1}", "swarm.yaml: tasks is not a key; did you mean task?"),
    ],
    ids=["no part", "no such part", "unknown key"],
)  # fmt: skip
def test_a_missing_key_in_the_configuration(
    config: str, sentence: str, runner: CommandRunner
) -> None:
    result = runner.run("join", "swarm.yaml", *STATE, config=config)
    assert (result.code, result.sentence) == (1, sentence)
    assert (result.view, result.files) == ([], set())


def test_a_wrong_argument_exits_with_2(tmp_path: Path) -> None:
    process = subprocess.run(
        [sys.executable, "-m", "p2pfl_torrent", "join", "--part", "2"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (process.returncode, process.stdout) == (2, "")
    [line] = process.stderr.splitlines()
    assert line.startswith("p2pfl-torrent join: argument --part: '2' is not of the form K/N")
    assert list(tmp_path.iterdir()) == []


def empty_key(runner: CommandRunner) -> None:
    runner.write("state/identity.key", b"")


def damaged_key(runner: CommandRunner) -> None:
    runner.write("state/identity.key", b"\0" + KEY[1:])


def public_key(runner: CommandRunner) -> None:
    runner.write("state/identity.key", KEY, 0o644)


def folder_for_a_key(runner: CommandRunner) -> None:
    (runner.folder / "state" / "identity.key").mkdir(parents=True)


def lost_key(runner: CommandRunner) -> None:
    runner.write("state/chunks.sqlite", b"")


def file_for_a_state(runner: CommandRunner) -> None:
    runner.write("state", b"")


DAMAGED = (
    "The identity key state/identity.key is damaged: restore it from a backup, or start as a new "
    "peer with another state directory."
)
LOST = (
    "The state directory state has lost its identity.key: restore it from a backup, or give "
    "another state directory to start as a new peer."
)
NO_DIRECTORY = (
    "The identity key state/identity.key cannot be used (state is not a directory): give another "
    "state directory."
)


@pytest.mark.parametrize(
    ("command", "prepare", "sentence"),
    [
        (JOIN, damaged_key, DAMAGED),
        (JOIN, lost_key, LOST),
        (JOIN, file_for_a_state, "The state directory state cannot be created (File exists): "
         "give another with --state."),
        (("bootstrap",), empty_key, DAMAGED),
        (("bootstrap",), public_key, "The identity key state/identity.key can be read by other "
         "users: run 'chmod 600 state/identity.key', or, if someone may have copied it, start as "
         "a new peer with another state directory."),
        (("bootstrap",), folder_for_a_key, "The identity key state/identity.key cannot be used "
         "(Is a directory): give another state directory."),
        (("bootstrap",), file_for_a_state, NO_DIRECTORY),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else getattr(value, "__name__", ""),
)  # fmt: skip
def test_a_missing_or_unusable_key(
    command: tuple[str, ...],
    prepare: Callable[[CommandRunner], None],
    sentence: str,
    runner: CommandRunner,
) -> None:
    prepare(runner)
    before = {str(path.relative_to(runner.folder)) for path in runner.folder.rglob("*")}
    result = runner.run(*command, *STATE, config=SWARM)
    relative = result.sentence.replace(f"{runner.folder}/", "")  # `join` prints absolute paths
    assert (result.code, relative, result.view) == (1, sentence, [])
    assert result.files - {"state/lock"} == before


@pytest.mark.thorough
@pytest.mark.parametrize("command", [JOIN, ("bootstrap",)], ids=["join", "bootstrap"])
def test_a_taken_port(
    command: tuple[str, ...], first_member: FirstMember, runner: CommandRunner
) -> None:
    result = runner.run(*command, "--listen", first_member.listen, config=SWARM)
    port = first_member.listen.rpartition("/")[2]
    assert (result.code, result.view, result.files) == (1, [], set())
    assert result.sentence == (
        f"Port {port} on 127.0.0.1 is taken: listen on another (network.listen or --listen), or "
        "on 0 for any that is free."
    )


def test_a_state_directory_in_use(first_member: FirstMember, runner: CommandRunner) -> None:
    before = {path.name for path in first_member.state.iterdir()}
    result = runner.run(*JOIN, "--state", str(first_member.state), config=SWARM)
    assert result.code == 1
    assert result.sentence == (
        f"{first_member.state} is in use by another peer: stop it, or give this one its own "
        "state_dir."
    )
    assert {path.name for path in first_member.state.iterdir()} == before


@contextmanager
def closed_port() -> Iterator[str]:
    """An address where nobody listens; the port is bound, so that no other program uses it."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"/ip4/127.0.0.1/tcp/{bound.getsockname()[1]}/p2p/{STRANGER}"


@contextmanager
def web_server() -> Iterator[str]:
    """An address where a program answers that does not speak libp2p."""
    answer = "HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n" + " " * 200
    code = (
        "import socket; server = socket.create_server(('127.0.0.1', 0)); "
        "print(server.getsockname()[1], flush=True)\n"
        f"while True: one = server.accept()[0]; one.recv(9); one.sendall({answer.encode()!r})"
    )
    server = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    with server:
        assert server.stdout is not None
        try:
            yield f"/ip4/127.0.0.1/tcp/{server.stdout.readline().strip()}/p2p/{STRANGER}"
        finally:
            server.kill()


@pytest.mark.parametrize(
    ("there", "reason"),
    [
        (closed_port, "Connection refused"),
        (web_server, "what answers there is no libp2p peer (a message without its newline while "
         "negotiating)"),
    ],
)  # fmt: skip
def test_an_unreachable_bootstrap_peer(
    there: Callable[[], AbstractContextManager[str]], reason: str, runner: CommandRunner
) -> None:
    with there() as address:
        result = runner.run(*JOIN, "--bootstrap", address + ANY_SECRET, config=SWARM + ONCE)
    assert result.code == 1
    assert result.sentence == (
        f"No bootstrap peer could be reached after 1 attempt: {address}: {reason}. Check "
        "network.bootstrap, and that the peer there is running."
    )
    assert result.files == set()


def test_a_bootstrap_address_with_another_peers_id(
    first_member: FirstMember, runner: CommandRunner
) -> None:
    address = f"{first_member.listen}/p2p/{STRANGER}"
    result = runner.run(*JOIN, "--bootstrap", address + ANY_SECRET, config=SWARM + ONCE)
    assert result.code == 1
    assert result.sentence == (
        f"No bootstrap peer could be reached after 1 attempt: {address}: the peer that answers "
        f"there is {first_member.peer_id}. Check network.bootstrap, and that the peer there is "
        "running."
    )


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("/ip4/127.0.0.1/tcp/4001", "is not of the form /ip4/192.0.2.1/tcp/4001/p2p/12D3KooW"),
        ("localhost:4001", "is not of the form /ip4/192.0.2.1/tcp/4001/p2p/12D3KooW"),
    ],
)
def test_an_invalid_bootstrap_address(address: str, reason: str, runner: CommandRunner) -> None:
    result = runner.run(*JOIN, "--bootstrap", address, config=SWARM)
    assert result.code == 1
    assert result.sentence.startswith(f"network.bootstrap: {address!r} {reason}")
    assert result.files == set()


def test_a_demo_needs_a_folder_without_a_run(runner: CommandRunner) -> None:
    (runner.folder / "run" / "peer-1").mkdir(parents=True)
    result = runner.run("demo", "--run-dir", "run")
    assert result.code == 1
    assert (
        result.sentence == f"{runner.folder / 'run'} already holds a run: give another --run-dir."
    )
    assert result.files == {"run", "run/peer-1"}
