"""Finds out in an exit handler why the program has ended."""

import dis
import sys
import threading

from p2pfl_torrent.peer.outputs.departures import LoopEnded
from p2pfl_torrent.peer.outputs.error_output import uncaught_error


class ProgramEnd:
    """Keeps the main thread's first frame. Create it while the program runs.

    Python hides SystemExit from exit handlers, and a handler of SIGTERM usually raises that. The
    frame's last instruction shows whether the program has come to its end instead.
    """

    def __init__(self) -> None:
        self._frame = sys._current_frames().get(threading.main_thread().ident or 0)
        while self._frame is not None and self._frame.f_back is not None:
            self._frame = self._frame.f_back

    def cause(self) -> BaseException:
        """Return the uncaught error, SystemExit, or LoopEnded."""
        if (error := uncaught_error()) is not None:
            return error
        frame = self._frame
        last = dis.opname[frame.f_code.co_code[frame.f_lasti]] if frame else ""
        return LoopEnded() if last.startswith("RETURN") else SystemExit()
