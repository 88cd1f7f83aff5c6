"""Keeps py-libp2p from changing the program's random numbers and logging.

py-libp2p draws from the module ``random``, so a program that seeds it would no longer get its own
sequence. It also calls functions such as ``logging.debug()``, which install a log handler. The
program's own call of ``logging.basicConfig`` would then have no effect.
"""

import logging
import random

from libp2p.network import swarm
from libp2p.network.connection import swarm_connection
from libp2p.pubsub import gossipsub, pubsub

rng = random.Random()
"""The random generator of this package. The system seeds it, so that peers differ even if their
programs use the same seed."""


def isolate_library() -> None:
    """Give py-libp2p's modules their own random generator and logger."""
    for module in (swarm, gossipsub, pubsub):
        vars(module)["random"] = rng
    vars(swarm_connection)["logging"] = logging.getLogger(swarm_connection.__name__)
