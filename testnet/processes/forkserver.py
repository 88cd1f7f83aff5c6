"""Starts processes as forks, which may share imported modules, and writes down their exit codes.

    python -m testnet.processes.forkserver SOCKET MODULE...

It starts the nodes of a testnet, which outlive their launcher, and the peers that ``benchmarks``
restart all the time, which do not.

A fork that runs an imported module does not call ``exec``, so ``/proc/*/environ`` would show the
server's tag for it. But that file shows the process's own memory, at the place where the variables
were at ``exec``. There a fork overwrites the server's node name, which is long enough for any
other.
"""

import contextlib
import ctypes
import gc
import importlib
import json
import os
import selectors
import signal
import socket
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NoReturn

from p2pfl_torrent.cli.exit_with_parent import EXIT_WITH_PARENT_VARIABLE
from testnet.backends import NODE_VARIABLE
from testnet.processes.fork_exit import ForkExit, signed_code

SERVER_NODE = "forkserver/" + "." * 53
"""The server's own node name, as long as any other may be."""

MODULE = "testnet.processes.forkserver"
READY = "ready"
FORKED = "forked"
"""Content of an exit code's file, with the server's process id, until the process has ended."""

ANSWER_SECONDS = 60.0
PRELOADED = (
    "p2pfl_torrent.cli.commands.join_command",
    "p2pfl_torrent.cli.commands.bootstrap_command",
    "p2pfl_torrent.peer.blocking_peer",
    "p2pfl_torrent.peer.bootstrap_node",
    "p2pfl_torrent.learning.demo.models",
    "p2pfl_torrent.learning.demo.trainer",
    "sklearn.datasets",
)
"""Modules that a server for peers imports, unless they are not installed."""

ONE_THREAD = {
    **dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1"),
    "JE_ARROW_MALLOC_CONF": "background_thread:false",  # scikit-learn imports pyarrow if it can
}
"""Variables for the server: a fork keeps one thread, and the locks that other threads held."""

CLONE_NEWNET = 0x40000000
PR_CAPBSET_DROP, PR_SET_NO_NEW_PRIVS = 24, 38
CAPABILITY_VERSION = 0x20080522


@dataclass(frozen=True, slots=True)
class ForkRequest:
    """What to start.

    Attributes:
        code: file for the exit code.
        groups: files through which the process enters its control groups.
        network: file of its network namespace; "" for the server's.
        dropping: whether it gives up all privileges.
        executes: whether a new Python runs the module, without what the server has imported.
    """

    place: str
    module: str
    arguments: Sequence[str]
    environment: Mapping[str, str]
    log: str
    code: str
    groups: Sequence[str]
    network: str
    dropping: bool
    executes: bool = False


def request_fork(path: Path, request: ForkRequest) -> int:
    """Ask a server to start a process, and return its process id.

    Raises:
        OSError: no server listens at this path, or it reports an error.
    """
    with _connected(path) as server:
        server.sendall(json.dumps(asdict(request)).encode() + b"\n")
        line = server.makefile().readline()
    answer = json.loads(line) if line else {"error": "it has ended"}
    if "error" in answer:
        raise OSError(answer["error"])
    return int(answer["pid"])


@contextlib.contextmanager
def _short_path(path: Path) -> Iterator[str]:
    """Return a short path for a socket: the system accepts at most 107 bytes."""
    folder = os.open(path.parent, os.O_PATH)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)


def _connected(path: Path) -> socket.socket:
    with _short_path(path) as name:
        server = socket.socket(socket.AF_UNIX)
        try:
            server.settimeout(ANSWER_SECONDS)
            server.connect(name)
        except OSError:
            server.close()
            raise
    return server


class ForkServer:
    """Accepts requests, forks, and writes the exit codes of the forks to files."""

    def __init__(self, path: Path) -> None:
        self._codes: dict[int, Path] = {}
        self._ends_with_stdin = os.environ.pop(EXIT_WITH_PARENT_VARIABLE, None) is not None
        self._listener = socket.socket(socket.AF_UNIX)
        path.unlink(missing_ok=True)
        with _short_path(path) as name:
            self._listener.bind(name)
        self._listener.listen(64)
        self._wakeup_reader, self._wakeup_writer = os.pipe()
        os.set_blocking(self._wakeup_reader, False)
        os.set_blocking(self._wakeup_writer, False)

    def serve(self) -> ForkRequest:
        """Serve requests without end. Returns only in a fork, with the request that it must run."""
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._wakeup_writer)
        with selectors.DefaultSelector() as selector:
            selector.register(self._listener, selectors.EVENT_READ)
            selector.register(self._wakeup_reader, selectors.EVENT_READ)
            if self._ends_with_stdin:
                selector.register(0, selectors.EVENT_READ)
            while True:
                ready = {key.fd for key, _ in selector.select()}
                if 0 in ready:
                    self._end_forks()
                if self._wakeup_reader in ready:
                    os.read(self._wakeup_reader, 4096)
                    self._reap()
                if self._listener.fileno() in ready:
                    if (request := self._answer()) is not None:
                        break
        self._clean_up()
        return request

    def _answer(self) -> ForkRequest | None:
        """Start what a client requests and answer it. In the fork, return the request."""
        client, _ = self._listener.accept()
        with client:
            client.settimeout(ANSWER_SECONDS)
            try:
                request = ForkRequest(**json.loads(client.makefile().readline()))
                Path(request.code).write_text(f"{FORKED} {os.getpid()}")
                answer = self._fork(request)
                if answer is None:
                    return request
                client.sendall(json.dumps(answer).encode() + b"\n")
            except (OSError, ValueError, TypeError) as error:
                print(f"a request failed: {error}", file=sys.stderr, flush=True)
        return None

    def _fork(self, request: ForkRequest) -> dict[str, Any] | None:
        """Fork, and return the answer for the client once the fork is set up; None in the fork."""
        if len(os.listdir("/proc/self/task")) > 1:
            return {"error": "it has several threads, and cannot fork safely"}
        reader, writer = os.pipe()
        pid = os.fork()
        if pid == 0:
            os.close(reader)
            try:
                set_up_fork(request)
                os.close(writer)
            except BaseException as error:  # noqa: BLE001  a fork must not go on as the server
                os.write(writer, f"{type(error).__name__}: {error}".encode()[:4000])
                os._exit(1)
            return None
        os.close(writer)
        with os.fdopen(reader) as errors:
            message = errors.read()
        if message:
            os.waitpid(pid, 0)
            return {"error": message}
        self._codes[pid] = Path(request.code)
        return {"pid": pid}

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            code = os.waitstatus_to_exitcode(status)
            if (file := self._codes.pop(pid, None)) is not None:
                new = file.with_name(f"{file.name}.new")
                new.write_text(str(signed_code(code)))
                new.replace(file)

    def _end_forks(self) -> NoReturn:
        """Kill all forks and exit, since the process that started this one has ended."""
        for pid in self._codes:
            os.kill(pid, signal.SIGKILL)
        sys.exit()

    def _clean_up(self) -> None:
        """Close what belongs to the server, in a fork."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self._listener.close()
        os.close(self._wakeup_reader)
        os.close(self._wakeup_writer)


def set_up_fork(request: ForkRequest) -> None:
    """Set up this process as the request says, without running the module yet."""
    os.setsid()
    set_node_tag(request.place)
    for group in request.groups:
        Path(group).write_text(str(os.getpid()))
    null = os.open(os.devnull, os.O_RDONLY)
    log = os.open(request.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
    for source, target in ((null, 0), (log, 1), (log, 2)):
        os.dup2(source, target)
    os.close(null)
    os.close(log)
    if request.network:
        network = os.open(request.network, os.O_RDONLY)
        call_libc("setns", network, CLONE_NEWNET)
        os.close(network)
    if request.dropping:
        drop_privileges()
    os.environ.update(request.environment)
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()  # else all forks would draw the same numbers; Python reseeds itself


def set_node_tag(node: str) -> None:
    """Change the node that /proc/self/environ shows for this process.

    Raises:
        ValueError: the node's name is longer than the old one.
    """
    start, end = _environment_block()
    block = ctypes.string_at(start, end - start)
    name = f"{NODE_VARIABLE}=".encode()
    at = block.find(b"\0" + name) + 1 or (0 if block.startswith(name) else -1)
    if at < 0:
        raise ValueError("this process has no tag")
    room = block.index(b"\0", at) - at - len(name)
    written = node.encode()
    if len(written) > room:
        raise ValueError(f"{node} is longer than {room} characters")
    ctypes.memmove(start + at + len(name), written.ljust(room, b"\0"), room)
    os.environ[NODE_VARIABLE] = node


def drop_privileges() -> None:
    """Give up all capabilities for good, as ``setpriv --bounding-set -all --no-new-privs`` does."""
    libc = _libc()
    call_libc("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    last = int(Path("/proc/sys/kernel/cap_last_cap").read_text())
    for number in range(last + 1):
        libc.prctl(PR_CAPBSET_DROP, number, 0, 0, 0)  # fails without privileges, which is fine
    header = (ctypes.c_uint32 * 2)(CAPABILITY_VERSION, 0)
    call_libc("capset", header, (ctypes.c_uint32 * 6)())


def _environment_block() -> tuple[int, int]:
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    return int(fields[47]), int(fields[48])


def _libc() -> Any:
    return ctypes.CDLL(None, use_errno=True)


def call_libc(name: str, *arguments: Any) -> None:
    """Call a function of the C library; OSError unless it returns 0."""
    if getattr(_libc(), name)(*arguments) != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{name}: {os.strerror(code)}")


def main() -> int:
    """Import the modules, then serve requests."""
    ending = ForkExit()
    server = ForkServer(Path(sys.argv[1]))
    gc.disable()  # the imports leave little garbage
    for module in sys.argv[2:]:
        with contextlib.suppress(ImportError):  # a peer that needs it will report it
            importlib.import_module(module)
    gc.collect()
    gc.freeze()  # else the garbage collector of a fork would write to every shared page
    gc.enable()
    print(READY, flush=True)
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)  # the starter reads only the line above
    os.close(null)
    request = server.serve()
    if request.executes:
        os.execv(sys.executable, [sys.executable, "-m", request.module, *request.arguments])
    ending.run(request.module, request.arguments)
    return 0


if __name__ == "__main__":
    sys.exit(main())
