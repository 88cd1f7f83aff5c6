"""Makes up for what Wine 8 lacks and Windows has. Python for Windows imports it at its start."""

import sys


def _use_base_sockets():
    """Wine answers only trio's first way of asking for the socket below any layered providers."""
    from trio._core import _io_windows

    underlying_socket = _io_windows._get_underlying_socket
    _io_windows._get_underlying_socket = lambda sock, which=None: underlying_socket(sock)


sys.modules["_wmi"] = None  # Wine has no WMI; before trio imports ``platform``, which would use it
_use_base_sockets()
