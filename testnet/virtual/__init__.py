"""Runs a fleet on simulated links and one virtual clock: the back end ``virtual``.

Each node is a process, in which ``node`` replaces the sockets, the clocks and the peer's threads.
The launcher's ``conductor`` owns the links, and tells each node up to which time it may run.
"""
