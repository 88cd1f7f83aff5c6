"""The parts of ``threading`` that the peer uses, for threads that take turns on virtual time."""

import math
import threading
import traceback
from collections.abc import Callable, Sequence

from p2pfl_torrent.core.errors import ConfigError
from testnet.virtual.node.scheduler import Strand, current_strand

OUTSIDE_MAIN_THREAD = (
    "In a virtual fleet, only the program's main thread follows the virtual clock: run the peer "
    "there, and not in a thread or process of its own, or use another --backend."
)


def own_strand() -> Strand:
    """Return the calling thread's strand; ConfigError if it has none."""
    if (strand := current_strand()) is None:
        raise ConfigError(OUTSIDE_MAIN_THREAD)
    return strand


class Waiters:
    """The strands that wait for something to change."""

    def __init__(self) -> None:
        self._strands: list[Strand] = []

    def wait_for(self, has_happened: Callable[[], bool], timeout: float | None = None) -> bool:
        """Wait until a condition holds, or for some virtual seconds; return whether it holds."""
        if has_happened():
            return True
        strand = own_strand()
        scheduler = strand.scheduler
        deadline = math.inf if timeout is None else scheduler.now + timeout
        self._strands.append(strand)
        try:
            while not has_happened() and scheduler.now < deadline:
                scheduler.wait(strand, deadline)
        finally:
            self._strands.remove(strand)
        return has_happened()

    def notify(self) -> None:
        """Let all of them check their conditions."""
        for strand in self._strands:
            strand.scheduler.wake(strand)


class Event:
    """As ``threading.Event``."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters = Waiters()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._waiters.notify()

    def wait(self, timeout: float | None = None) -> bool:
        return self._waiters.wait_for(self.is_set, timeout)


class Lock:
    """As ``threading.Lock``."""

    def __init__(self) -> None:
        self._is_free = True
        self._waiters = Waiters()

    def acquire(self, timeout: float | None = None) -> bool:
        if not self._waiters.wait_for(lambda: self._is_free, timeout):
            return False
        self._is_free = False
        return True

    def release(self) -> None:
        self._is_free = True
        self._waiters.notify()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *error: object) -> None:
        self.release()


class Thread:
    """As ``threading.Thread``."""

    def __init__(
        self,
        *,
        target: Callable[..., object],
        daemon: bool,
        name: str | None = None,
        args: Sequence[object] = (),
    ) -> None:
        self._target = target
        self._arguments = args
        self._thread = threading.Thread(target=self._run, name=name, daemon=daemon)
        self._ended = Event()
        self._strand: Strand

    @property
    def ident(self) -> int | None:
        return self._thread.ident

    def start(self) -> None:
        scheduler = own_strand().scheduler
        self._strand = scheduler.create_strand()
        self._thread.start()
        assert self._thread.ident is not None
        scheduler.add(self._strand, self._thread.ident)

    def is_alive(self) -> bool:
        return self.ident is not None and not self._ended.is_set()

    def join(self) -> None:
        self._ended.wait()

    def _run(self) -> None:
        self._strand.gate.acquire()
        try:
            self._target(*self._arguments)
        except BaseException:  # noqa: BLE001 - printed as by Python, before the next thread runs
            traceback.print_exc()
        self._ended.set()
        self._strand.scheduler.leave(self._strand)
