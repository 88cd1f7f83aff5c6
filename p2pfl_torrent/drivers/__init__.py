"""Runs the core's state machines with trio. Sockets, files and libraries are behind interfaces."""
