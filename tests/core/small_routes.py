"""Creates a peer's route without a machine."""

import random

from p2pfl_torrent.core.exchange.exchange_state import ExchangePolicy, ExchangeState
from p2pfl_torrent.core.model.chunking import cut_model
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.routes import ROUTES
from p2pfl_torrent.core.routes.neighbours import PartialRoute
from p2pfl_torrent.core.terms.genesis import RoundTerms, Terms
from simulation.simulated_network import verify

ROUNDS = RoundTerms(9, 2, 2, 1.0, 1.0, 1.0, 0.5, 0.8, 1, 1, 100)


def make_route(mode, share, seed, topology, num_chunks, local, members):
    spec = ModelSpec(tuple(TensorSpec(f"t{k}", "F32", (8,)) for k in range(num_chunks)))
    layout = cut_model(spec, num_chunks=num_chunks, block_size=512)
    terms = Terms("swarm", mode, "fedavg", seed, "", "", topology, ROUNDS, fragment_share=share)
    kind = ROUTES[mode]
    state = ExchangeState(
        local, kind.mode, terms, layout, ExchangePolicy(), random.Random(0), b"", verify
    )
    route = kind(state)
    if isinstance(route, PartialRoute):
        route.set_members(members)
    return route
