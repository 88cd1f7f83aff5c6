"""Decides whether this peer takes part: when it joins, trains, catches up and leaves.

::

    lifecycle       the phases of a peer, and the steps between them; start reading here
    join_procedure  brings a peer into its first round
    gathering       waits until there are enough members
    member_waits    waits for members before an exchange, with a gathering if too few are left
    readiness       from which round on the others wait for this peer
    catch_up        downloads the weights of other members; ``model_votes`` says whose
    hand_in         says whether weights are too late for their round
    hand_in_ahead   publishes them in a later round, if its start cannot be downloaded in time
    final_handover  keeps a peer running until all have the final model

The coroutines wait only for their ``Runtime``. A real peer implements that with trio, and the
simulation on virtual time, so both run the same code.
"""
