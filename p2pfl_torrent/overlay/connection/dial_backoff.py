"""Paces a host's dials to each address, so that they do not keep a firewall's block alive.

A usual rule, ``ufw limit``, refuses the sixth connection from one address in 30 s, and counts each
refusal twice. Such a refusal looks like that of a port whose process is restarting.
"""

import errno
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field

import trio

from p2pfl_torrent.overlay.addresses import ip_of, is_loopback, tcp_address
from p2pfl_torrent.overlay.connection_path import Endpoint

WINDOW = 30.0  # seconds in which such a firewall counts connections
ALLOWED = 5  # connections that it accepts in that time

FIRST_PAUSE = 0.5  # seconds after the first refusal
PAUSE_SHARE = 0.5  # of the time since then, so that a quick restart is found quickly
LONGEST_PAUSE = 11.0  # seconds; the window then has two refusals, and the next dial passes

DROP_TIMEOUT = 5.0  # seconds after which a dial beyond the limit counts as dropped
DROP_PAUSE = WINDOW + 1  # seconds after that, since TCP's own repeats have counted too
LONGEST_REBOOT = 120.0  # seconds for which silence after refusals is not taken for a firewall

EARLY_DIAL_INTERVAL = 2 * WINDOW  # seconds; a block can expire between two dials that skip a pause
MAX_ENDPOINTS = 1024  # other peers supply addresses; the least recently dialled is forgotten


@dataclass(slots=True)
class _History:
    """The recent dials to one address.

    Attributes:
        answered_at: the times of the last dials that were accepted or refused.
        refused_since: the first of the present refusals in a row.
        silent_since: the first dial beyond the limit since the last answer or pause.
        error_number: of the failure that has caused the pause.
        reason: the text of that failure.
    """

    answered_at: deque[float] = field(default_factory=lambda: deque(maxlen=ALLOWED))
    refused_since: float | None = None
    silent_since: float = math.inf
    paused_until: float = -math.inf
    skipped_at: float = -math.inf
    error_number: int = errno.ECONNREFUSED
    reason: str | None = None

    def num_recent(self, now: float) -> int:
        return sum(now - time <= WINDOW for time in self.answered_at)

    def may_be_dropped(self, now: float) -> bool:
        """Whether silence would now point to a firewall.

        A machine that reboots first refuses, and is then silent. So does a restarting process
        behind a firewall that drops, but that is rarer, and the silence then lasts.
        """
        if self.refused_since is None:
            return self.num_recent(now) >= ALLOWED
        return now >= self.silent_since + LONGEST_REBOOT

    def record_dial(self, now: float) -> None:
        if self.num_recent(now) >= ALLOWED:
            self.silent_since = min(self.silent_since, now)

    def record_success(self, now: float) -> None:
        self.silent_since = math.inf
        self.answered_at.append(now)
        self.refused_since = None
        self.paused_until = self.skipped_at = -math.inf

    def record_error(self, error: OSError, now: float) -> None:
        number = _error_number(error)
        self.silent_since = math.inf
        if not self.num_recent(now):
            self.refused_since = None
        # Some firewalls answer that the host is unreachable, but so does a router in an outage.
        may_be_blocked = self.refused_since is not None or self.num_recent(now) >= ALLOWED
        if number != errno.ECONNREFUSED and not (number == errno.EHOSTUNREACH and may_be_blocked):
            return
        if self.refused_since is None:
            self.refused_since = now
        self.answered_at.append(now)
        self.paused_until = now + _pause_after(now - self.refused_since)
        self.error_number = number
        self.reason = error.strerror

    def record_drop(self, now: float) -> None:
        self.paused_until = now + DROP_PAUSE
        self.silent_since = self.paused_until
        self.error_number = errno.ETIMEDOUT
        self.reason = None


class DialBackoff:
    """Opens a host's TCP connections, with one back-off for each IP address and port.

    Silence alone causes no pause, since the end of an outage must be noticed within seconds.
    For a dial through a proxy, the host name can take the place of the IP address.
    """

    def __init__(self) -> None:
        self._histories: dict[Endpoint, _History] = {}
        self._turns: dict[str, tuple[float, float]] = {}  # the first failure, and the last attempt

    async def connect[Stream](
        self, open_socket: Callable[[str, int], Awaitable[Stream]], ip: str, port: int
    ) -> Stream:
        """Open a connection. During a pause, raise the last ``OSError`` again and send nothing."""
        if is_loopback(tcp_address((ip, port))):
            return await open_socket(ip, port)
        history = self._history((ip, port))
        if trio.current_time() >= history.paused_until:
            history.record_dial(trio.current_time())
            may_be_dropped = history.may_be_dropped(trio.current_time())
            try:
                with trio.fail_after(DROP_TIMEOUT if may_be_dropped else math.inf):
                    socket = await open_socket(ip, port)
            except trio.TooSlowError:
                history.record_drop(trio.current_time())
            except OSError as error:
                history.record_error(error, trio.current_time())
                raise
            else:
                history.record_success(trio.current_time())
                return socket
        await trio.lowlevel.checkpoint()
        raise OSError(history.error_number, history.reason)

    def spare_dials(self, endpoint: Endpoint) -> int:
        """Return how many dials are possible now, if one more must pass a firewall afterwards."""
        history = self._histories.get(endpoint, _History())
        return max(0, ALLOWED - 1 - history.num_recent(trio.current_time()))

    def skip_pause(self, addresses: Iterable[str]) -> None:
        """Allow a dial to the addresses of a member that is known to be running again."""
        now = trio.current_time()
        for history in self._histories_of(addresses):
            if history.skipped_at + EARLY_DIAL_INTERVAL <= now < history.paused_until:
                history.paused_until = history.skipped_at = now

    async def next_turn(self, peer: str, addresses: Iterable[str]) -> None:
        """Wait until the next attempt at a lasting service of a peer, such as a reservation.

        This also paces attempts that fail after the dial. The time of an attempt counts as part of
        its pause, and one that has lasted long was a success. Each peer is remembered for good.
        """
        now = trio.current_time()
        failing_since, began_at = self._turns.get(peer, (now, now))
        if now - began_at > WINDOW:
            failing_since = now
        pause_ends = (each.paused_until for each in self._histories_of(addresses))
        dial_at = min((end for end in pause_ends if end > now), default=math.inf)
        due_at = max(now + FIRST_PAUSE, began_at + _pause_after(now - failing_since))
        await trio.sleep_until(min(dial_at, due_at))
        self._turns[peer] = failing_since, trio.current_time()

    def _histories_of(self, addresses: Iterable[str]) -> Iterator[_History]:
        for address in addresses:
            known_ip = ip_of(address)  # None for a host name, of which only the port is compared
            for (ip, port), history in self._histories.items():
                if f"/tcp/{port}/" in f"{address}/" and ip == str(known_ip or ip):
                    yield history

    def _history(self, endpoint: Endpoint) -> _History:
        """Return an address's history, and make it the last to be forgotten."""
        history = self._histories.pop(endpoint, None) or _History()
        self._histories[endpoint] = history
        if len(self._histories) > MAX_ENDPOINTS:
            del self._histories[next(iter(self._histories))]
        return history


def _pause_after(failing_seconds: float) -> float:
    return min(max(FIRST_PAUSE, PAUSE_SHARE * failing_seconds), LONGEST_PAUSE)


def _error_number(error: OSError) -> int:
    cause, *_ = getattr(error.__cause__, "exceptions", (error,))  # trio keeps it in a group
    return errno.ECONNREFUSED if isinstance(cause, ConnectionRefusedError) else cause.errno or 0
