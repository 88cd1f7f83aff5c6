"""The sans-IO core: every decision of a peer, as pure functions and state machines.

Nothing here opens a file or a socket, reads a clock, draws a random number of its own or holds
a key. Time (``now: float``, seconds on any monotonic clock), chance (``random.Random``) and
signing are handed in.

Three packages have the main questions: ``lifecycle`` whether this peer takes part, ``exchange``
when a round ends, and ``round`` what it computes. The modules directly in ``core`` are what all
packages use, and what they report to the user. Pickled reports name ``round_report``,
``round_account`` and ``user_events``, so these must keep their paths.
"""
