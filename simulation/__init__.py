"""Runs many peers in one process on virtual time, without sockets or files.

Each peer has the exchange machine of a real peer, and a ``SimulatedNetwork`` carries its messages.
A ``TrainingPeer`` takes the place of a user's program and of ``p2pfl_torrent.Peer``: it trains, and
runs the rounds of real peers. Two kinds of run use it:

- ``LearningRun``, in the benchmarks, is for experiments on accuracy. Its peers train real models,
  and the run keeps the roster for them.
- ``simulated_run.SimulatedRun`` looks for bugs, for ``python -m simulation``. Each of its peers
  is a ``VirtualPeer``, which also joins, detects failures and leaves by the code of real peers, on
  a ``FaultyNetwork``.

A ``SimulatedNode`` takes the place of a peer's network code and disk. ``SimulatedProcess`` extends
it with a membership machine, for the ``VirtualPeer``.
"""

from p2pfl_torrent.core.round.context import MeasureChanges
from simulation.simulated_links import EqualLinks, Link, Links, SharedLinks
from simulation.simulated_network import SimulatedNetwork
from simulation.simulated_node import SimulatedNode

__all__ = [
    "EqualLinks",
    "MeasureChanges",
    "Link",
    "Links",
    "SharedLinks",
    "SimulatedNetwork",
    "SimulatedNode",
]
