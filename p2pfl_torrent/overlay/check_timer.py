"""Lets periodic checks rest while nothing happens. To wake a process costs more than a check."""

import math

import trio

ALERT_SECONDS = 7.0  # for which checks keep their pace after an event; some count up to six
REST_SECONDS = 15.0  # between two checks otherwise, for changes that cause no event


class CheckTimer:
    """Paces the checks whose findings depend on the same events.

    Attributes:
        may_rest: False while no part calls ``alert`` for those events.
        slowdown: factor on all intervals, while this process gets too little processor time.
    """

    def __init__(self, *, may_rest: bool) -> None:
        self.may_rest = may_rest
        self.slowdown = 1.0
        self._alert_until = -math.inf
        self._alerted = trio.Event()

    def alert(self) -> None:
        """Wake the checks, and keep them at their pace for some seconds."""
        self._alert_until = trio.current_time() + ALERT_SECONDS
        self._alerted.set()

    async def next_check(self, interval: float) -> None:
        """Sleep for some seconds and, if nothing has happened lately, on until ``alert``."""
        now = trio.current_time()
        if self.may_rest and now >= self._alert_until:
            if self._alerted.is_set():
                self._alerted = trio.Event()
            with trio.move_on_after(REST_SECONDS - now % REST_SECONDS):  # all wake together
                await self._alerted.wait()
        await trio.sleep_until(now + self.slowdown * interval)
