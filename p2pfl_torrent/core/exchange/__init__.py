"""Decides when a round ends: for whom and for what a peer waits, and until when.

::

    exchange_machine  takes events and returns effects; start reading here
    inbox             handles what other peers send
    route             the events that the mode's route takes, and the verdict that it returns
    mode              the facts about a route that hold in every swarm
    waiting           for whom a peer waits; ``pace`` collects the facts
    round_clock       the deadline
    round_closing     when enough has arrived
    short_rounds      when a slow site ends its training early
    sealing           carries out what ``core.seals`` decides
"""
