"""Ends a fork as Python would, but leaves the objects of libraries in place.

When Python exits, it destroys every object, and so writes to every memory page that a fork shares.
With a hundred forks this takes 15 GB and minutes of the kernel's time.
"""

import atexit
import ctypes
import gc
import io
import logging
import os
import runpy
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import GeneratorType
from typing import Any

import p2pfl_torrent
import testnet
from p2pfl_torrent.system.exit_code import UNFINISHED, unfinished_loops

SIGNALLED = 128  # added to the signal's number if a signal ended the process, as by shells
LAST_SIGNAL = 31  # of the standard ones; a higher code, such as 255 for -1, is the program's own
LIBRARY_FOLDERS = tuple(
    f"{Path(str(module.__file__)).parent}{os.sep}" for module in (os, p2pfl_torrent, testnet)
)


def signed_code(code: int) -> int:
    """Return minus the signal's number for an exit code that stands for a signal, else the code."""
    return SIGNALLED - code if SIGNALLED < code <= SIGNALLED + LAST_SIGNAL else code


class ForkExit:
    """Runs a fork's module, and ends the fork after its threads and exit handlers.

    Create it before libraries are imported, and call ``gc.freeze`` before the fork.

    Attributes:
        before_exit: is called when no more code of the program will run.
    """

    def __init__(self) -> None:
        self.code: int | None = None  # only in a fork; the server exits normally
        self.before_exit: Callable[[], None] = lambda: None
        atexit.register(self._exit)  # registered first, so called last

    def run(self, module: str, arguments: Sequence[str]) -> None:
        """Run the module that the fork was made for."""
        self.code = 1  # for an unhandled exception, which Python prints
        sys.argv = [module, *arguments]
        try:
            runpy.run_module(module, run_name="__main__", alter_sys=True)
            self.code = 0
        except SystemExit as ending:
            # Any other code is a text, which Python prints before it exits with 1.
            self.code = (ending.code or 0) if isinstance(ending.code, int | None) else 1
            raise
        except KeyboardInterrupt:
            self.code = SIGNALLED + signal.SIGINT
            raise

    def _exit(self) -> None:
        if self.code is None:
            return
        if self.code == 0 and unfinished_loops.is_failure():
            self.code = UNFINISHED
        logging.shutdown()  # its exit handler is older than this one
        _flush([sys.stdout, sys.stderr])
        sys.stdout = sys.__stdout__
        sys.stderr = sys.__stderr__
        threading.excepthook = lambda _: None  # Python would have stopped daemon threads by now
        files = _open_files()  # kept, or the collector might close a file before its buffer
        _destroy_users_objects()
        _finish_files(files)
        _flush([sys.stdout, sys.stderr])
        ctypes.CDLL(None).fflush(None)  # the files of compiled code
        self.before_exit()
        os._exit(self.code & 0xFF)


def is_users_file(file: object) -> bool:
    """Return whether this is the path of a module that belongs to neither Python nor a library."""
    if not isinstance(file, str) or file.startswith(("<", *LIBRARY_FOLDERS)):
        return False
    return "site-packages" not in file and "dist-packages" not in file


def _instances(is_wanted: Callable[[type], bool]) -> list[Any]:
    """Return the objects of some classes that were created since the fork."""
    objects = gc.get_objects()  # without the frozen ones
    kinds = {id(kind): kind for kind in map(type, objects)}  # a class may be unhashable
    wanted = {key for key, kind in kinds.items() if is_wanted(kind)}
    return [each for each in objects if id(type(each)) in wanted]


def _open_files() -> list[io.IOBase]:
    """Return the files that were opened for writing since the fork, and may have a buffer."""
    files = []
    for file in _instances(lambda kind: io.IOBase.__base__ in kind.__mro__):
        with suppress(Exception):  # it is closed, or was never opened
            if not isinstance(file, io.RawIOBase) and file.writable():
                files.append(file)
    return files


def _destroy_users_objects() -> None:
    """Run the finalizers in the user's code, and then release the variables that they may need."""
    namespaces = [
        each
        for each in gc.get_objects()
        if type(each) is dict and "__builtins__" in each and is_users_file(each.get("__file__"))
    ]
    if not namespaces:
        return
    _run_users_finalizers()
    for name in ("last_value", "last_traceback", "last_exc"):  # they keep local variables alive
        vars(sys).pop(name, None)
    for namespace in namespaces:
        while namespace:
            namespace.popitem()
    gc.collect()


def _run_users_finalizers() -> None:
    for each in _instances(lambda kind: any("__del__" in vars(base) for base in kind.__mro__)):
        if type(each) is GeneratorType:
            code = None if each.gi_running else each.gi_code
        else:
            code = getattr(type(each).__del__, "__code__", None)
        if code is not None and is_users_file(code.co_filename):
            # Unlike a call of __del__, this keeps Python from calling it again.
            ctypes.pythonapi.PyObject_CallFinalizer(ctypes.py_object(each))


def _finish_files(files: Sequence[io.IOBase]) -> None:
    """Write out what files still hold. Plain files stay open, since others may write into them."""
    plain = [file for file in files if type(file).__module__ == "_io"]
    _flush(plain)
    for file in files:
        if type(file).__module__ != "_io":
            with suppress(Exception):
                file.close()  # a compressed file writes its end only now
    _flush(plain)


def _flush(files: Sequence[Any]) -> None:
    for file in files:
        with suppress(Exception):  # it is closed, or its disk is full
            file.flush()
