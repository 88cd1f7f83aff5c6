"""The clock that a launcher follows."""

import time


class Clock:
    """The real clock, with the functions of ``time``. A virtual fleet has its own."""

    def time(self) -> float:
        return time.time()

    def monotonic(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)
