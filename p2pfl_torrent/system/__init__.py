"""What differs between Linux, macOS and Windows. No other package asks which system it runs on.

``files``, ``sockets`` and ``processes`` behave alike on all three. ``win32`` has the calls of
Windows that Python lacks, and only they import it.
"""
