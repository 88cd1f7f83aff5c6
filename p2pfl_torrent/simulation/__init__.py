"""Runs many peers in one process on virtual time, without sockets or files.

Each peer has the exchange machine of a real peer, and a ``SimulatedNetwork`` carries its messages.
Two programs use that:

- ``LearningRun`` is for experiments on accuracy. Membership and training follow a simple loop.
- ``simulated_run.SimulatedRun`` looks for bugs, for ``p2pfl-torrent simulate``. Its peers join,
  fail, restart and catch up by the code of real peers, on a ``FaultyNetwork``.

A peer of the second program consists of two objects:

- ``SimulatedProcess`` takes the place of the network code: it has the machines for exchange and
  membership, and connects them to the ``FaultyNetwork``. It extends ``SimulatedNode``, the peer of
  the first program, which has no membership machine.
- ``VirtualPeer`` takes the place of a user's program and of ``p2pfl_torrent.Peer``: it joins the
  run, trains, exchanges and averages, as its ``Lifecycle`` decides.
"""

from p2pfl_torrent.core.round.context import LastDelivered
from p2pfl_torrent.simulation.learning_run import LearningRun, Outcome
from p2pfl_torrent.simulation.simulated_learner import CorrectedLearner, Learner
from p2pfl_torrent.simulation.simulated_links import EqualLinks, Link, Links, SharedLinks
from p2pfl_torrent.simulation.simulated_network import SimulatedNetwork
from p2pfl_torrent.simulation.simulated_node import SimulatedNode

__all__ = [
    "CorrectedLearner",
    "EqualLinks",
    "LastDelivered",
    "Learner",
    "LearningRun",
    "Link",
    "Links",
    "Outcome",
    "SharedLinks",
    "SimulatedNetwork",
    "SimulatedNode",
]
