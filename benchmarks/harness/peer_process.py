"""Runs peers that can be killed, frozen and restarted: real processes that really train.

They are forks of ``testnet.processes.forkserver``, which has imported everything, so that a restart
does not spend its time on imports. After each start a peer logs its events to a new folder
``life-N``, while its state directory stays the same. ``create_peers`` starts them with

    python -m benchmarks.harness.peer_process SPEC FOLDER
"""

import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from p2pfl_torrent.cli.child_processes import FIRST_LINE_TIMEOUT, ChildProcesses, error_message
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.user_events import Joined, PeerEvent, RoundFinished
from p2pfl_torrent.runlog import EVENTS
from p2pfl_torrent.runlog.log_format import encode_event
from p2pfl_torrent.runlog.log_reader import EventTail
from testnet.processes import forkserver, process_tags

USAGE, RECEIVED = "usage.jsonl", "received.txt"
ERRORS, EXIT_CODE = "errors.log", "exit-code"
POLL = 0.05  # seconds between two looks at the peers' logs


class PeerProcessError(Exception):
    """A peer has ended by itself, or something took too long."""


class PeerProcessSpec(msgspec.Struct, frozen=True):
    """What a peer does after each start.

    Attributes:
        config: its configuration, by sections.
        part: number of its part of the data, from 1.
        pause: seconds to rest before training, to leave the machine some time.
        sampling: seconds between two samples of its resources; 0 for none.
    """

    config: Mapping[str, Mapping[str, Any]]
    part: int
    parts: int
    pause: float = 0.0
    sampling: float = 0.0


class Usage(msgspec.Struct):
    """The resources that a peer's process uses at one moment.

    Attributes:
        t: seconds since 1970.
        anonymous: bytes of resident memory that are not backed by files.
    """

    t: float
    round: int
    anonymous: int
    descriptors: int
    threads: int
    tasks: int


# --- in the peer's process -------------------------------------------------------------------


async def run_peer(spec: PeerProcessSpec, folder: Path) -> None:
    """Take part in the swarm until the last round, or until killed."""
    from p2pfl_torrent import AsyncPeer, PeerConfig
    from p2pfl_torrent.cli.training_task import limit_threads, load_tasks

    config = PeerConfig.from_mapping(spec.config)
    limit_threads()
    _log_received_files(folder / RECEIVED)
    [task] = load_tasks(config, spec.parts, [spec.part])
    trainer = task.create_trainer()
    peer = AsyncPeer(config, trainer.model, evaluate=task.evaluate)
    events = peer.events(backlog=1_000_000)
    writer = threading.Thread(target=_write_events, args=(events, folder / EVENTS))
    writer.start()
    async with trio.open_nursery() as nursery:
        async with peer, aclosing(peer.rounds()) as rounds:
            if spec.sampling:
                nursery.start_soon(_sample, spec.sampling, peer.statistics, folder / USAGE)
            async for _ in rounds:
                await trio.sleep(spec.pause)
                train = partial(trainer.train, task.recipe.epochs)
                result = await trio.to_thread.run_sync(train)
                await peer.exchange(num_samples=result.samples, metrics={"loss": result.loss})
        nursery.cancel_scope.cancel()
    writer.join()


def _log_received_files(path: Path) -> None:
    """Log each file that arrives. Events do not tell a chunk's layers and averages apart."""
    from p2pfl_torrent.core.exchange.exchange_events import StoreComplete
    from p2pfl_torrent.drivers.disk_writer import DiskWriter

    write, log = DiskWriter.write, path.open("ab", buffering=0)

    def write_and_log(self: DiskWriter, effect: Any) -> None:
        write(self, effect)
        if isinstance(effect, StoreComplete):
            log.write(f"{effect.update.hex()}/{effect.chunk}\n".encode())

    DiskWriter.write = write_and_log  # type: ignore[method-assign]


def _write_events(events: Iterator[PeerEvent], path: Path) -> None:
    with path.open("ab", buffering=0) as file:
        for event in events:
            file.write(encode_event(time.time(), event) + b"\n")


async def _sample(seconds: float, statistics: Any, path: Path) -> None:
    from benchmarks.systems.child import anonymous_bytes

    with path.open("ab", buffering=0) as file:
        while True:
            usage = Usage(
                t=time.time(),
                round=statistics().round,
                anonymous=anonymous_bytes(),
                descriptors=len(os.listdir("/proc/self/fd")),
                threads=threading.active_count(),
                tasks=trio.lowlevel.current_statistics().tasks_living,
            )
            file.write(msgspec.json.encode(usage) + b"\n")
            await trio.sleep(seconds)


# --- in the benchmark's process --------------------------------------------------------------


class PeerProcess:
    """Controls one peer, and collects its events.

    Args:
        folder: for its state and its logs.
        server: socket of the fork server.

    Attributes:
        num_starts: how often it was started.
        events: its events, also those before the last start.
        is_down: whether it was killed, or not started yet.
    """

    def __init__(self, spec: PeerProcessSpec, folder: Path, server: Path) -> None:
        self.spec = spec
        self.folder = folder
        self.num_starts = 0
        self.events: list[PeerEvent] = []
        self.event_times: list[float] = []  # time of each event, in seconds since 1970
        self.is_down = True
        self._server = server
        self._pid = 0
        self._tail: EventTail | None = None

    @property
    def logs(self) -> Path:
        """Return the folder with its logs since the last start."""
        return self.folder / f"life-{self.num_starts}"

    def start(self) -> None:
        """Start the peer, for the first time or after a kill."""
        self.num_starts += 1
        self.is_down, self._pid = False, 0
        self.logs.mkdir()
        self._tail = EventTail(self.logs)
        spec = msgspec.json.encode(self.spec).decode()
        request = forkserver.ForkRequest(
            place=f"peer-{self.spec.part}", module="benchmarks.harness.peer_process",
            arguments=[spec, str(self.logs)], environment={}, log=str(self.logs / ERRORS),
            code=str(self.logs / EXIT_CODE), groups=(), network="", dropping=False,
        )  # fmt: skip
        self._pid = forkserver.request_fork(self._server, request)

    def kill(self) -> None:
        """Kill the peer with kill -9."""
        if not self._pid:  # its start failed, and 0 would mean the benchmark's own process group
            return
        if self._exit_code() is None:
            os.kill(self._pid, signal.SIGKILL)
        while self._exit_code() is None:
            time.sleep(POLL / 10)
        self.is_down = True
        self._read_log()

    def freeze(self) -> None:
        """Stop the process without ending it. It keeps its memory and connections."""
        os.kill(self._pid, signal.SIGSTOP)

    def thaw(self) -> None:
        """Continue a frozen process."""
        os.kill(self._pid, signal.SIGCONT)

    def read_events(self) -> None:
        """Read the peer's new events.

        Raises:
            PeerProcessError: the process has failed.
        """
        if self.is_down:
            return
        code = self._exit_code()
        self._read_log()
        if code:
            reason = error_message((self.logs / ERRORS).read_bytes())
            raise PeerProcessError(f"peer {self.spec.part} ended with {code}: {reason}")

    def _exit_code(self) -> int | None:
        """Return the exit code that the fork server has written, None while the peer runs."""
        text = (self.logs / EXIT_CODE).read_text()
        return None if text.startswith(forkserver.FORKED) else int(text)

    def _read_log(self) -> None:
        assert self._tail is not None
        for logged in self._tail.poll():
            self.events.append(logged.event)
            self.event_times.append(logged.t)

    @property
    def peer_id(self) -> str:
        """Return the peer's id, which stays the same after restarts."""
        return str(self.events_of(Joined)[0].peer)

    def finished(self) -> list[tuple[float, RoundReport]]:
        """Return the time and the report of each finished round."""
        timed = zip(self.event_times, self.events, strict=True)
        return [(at, event.report) for at, event in timed if isinstance(event, RoundFinished)]

    def received_files(self) -> list[str]:
        """Return a name for each file of a chunk that has arrived, also before the last start."""
        logs = self.folder.glob(f"life-*/{RECEIVED}")
        return [name for log in logs for name in log.read_text().splitlines()]

    def events_of[Event](self, kind: type[Event]) -> list[Event]:
        """Return all its events of one type."""
        return [event for event in self.events if isinstance(event, kind)]


KEEP = ("--keep", "", "DIR", "keep the peers' files in this new folder")
"""An option of all benchmarks with such peers."""


@contextmanager
def working_directory(directory: str) -> Iterator[Path]:
    """Create the named folder, which stays, or without a name a temporary one for the block."""
    if directory:
        path = Path(directory).absolute()
        path.mkdir(parents=True)
        yield path
    else:
        with tempfile.TemporaryDirectory(prefix="p2pfl-benchmark-") as temporary:
            yield Path(temporary)


@contextmanager
def create_peers(
    directory: Path,
    count: int,
    config: Mapping[str, Mapping[str, Any]],
    *,
    pause: float = 0.0,
    sampling: float = 0.0,
) -> Iterator[list[PeerProcess]]:
    """Create peers that are not started yet, and a bootstrap node. All end with the block."""
    tags = process_tags.tag_variables(f"benchmark-{os.getpid()}", forkserver.SERVER_NODE)
    peers: list[PeerProcess] = []
    with ChildProcesses(environment={**forkserver.ONE_THREAD, **tags}) as processes:
        socket = directory / "forkserver"
        server = processes.start(
            "the fork server", "testnet.processes.forkserver", str(socket), *forkserver.PRELOADED
        )
        bootstrap = processes.start("the bootstrap node", "p2pfl_torrent", "bootstrap")
        address = bootstrap.next_line(FIRST_LINE_TIMEOUT)
        server.next_line(FIRST_LINE_TIMEOUT)  # it is ready
        for part in range(1, count + 1):
            folder = directory / f"peer-{part}"
            folder.mkdir()
            own = {
                **config,
                "network": {"bootstrap": [address]},
                "storage": {"state_dir": str(folder / "state")},
            }
            spec = PeerProcessSpec(own, part, count, pause=pause, sampling=sampling)
            peers.append(PeerProcess(spec, folder, socket))
        try:
            yield peers
        finally:
            for peer in peers:
                if peer.num_starts:
                    peer.kill()


def wait_until(peers: Sequence[PeerProcess], seconds: float, condition: Callable[[], bool]) -> None:
    """Read the peers' events again and again, until a condition holds.

    Raises:
        PeerProcessError: a peer failed, or the time is over.
    """
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for peer in peers:
            peer.read_events()
        if condition():
            return
        time.sleep(POLL)
    raise PeerProcessError(f"not done within {seconds:g} s")


if __name__ == "__main__":
    trio.run(run_peer, msgspec.json.decode(sys.argv[1], type=PeerProcessSpec), Path(sys.argv[2]))
