"""The sums of values and the record of a simulated program, and their checks."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from fractions import Fraction

import numpy as np

from p2pfl_torrent.core.errors import SumError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record.keeper import RecordKeeper
from p2pfl_torrent.core.round.context import Context
from p2pfl_torrent.core.value_sums.exact import NamedArrays, unpack
from p2pfl_torrent.core.value_sums.masking import Masking
from p2pfl_torrent.core.value_sums.messages import Result
from p2pfl_torrent.core.value_sums.origins import Origin
from p2pfl_torrent.core.value_sums.places import Place, Stage
from p2pfl_torrent.core.value_sums.value_sums import ValueSums
from simulation.coroutines import run_task
from simulation.faulty_network import FaultyNetwork
from simulation.invariants import InvariantViolation
from simulation.simulated_network import sign_as, verify
from simulation.simulated_process import SimulatedProcess
from simulation.simulated_requests import SimulatedRequests


@dataclass
class Study:
    """What the programs of one run have in common.

    Attributes:
        makes_sums: whether they sum before the rounds, after each, and after the last.
        allowlist: the members, with secure sums.
        is_faultless: whether every sum must have the values of all peers.
        results: of each place, the result that each peer got last; None for a SumError.
        keepers: of each peer's record.
    """

    makes_sums: bool
    allowlist: frozenset[PeerId]
    is_faultless: bool
    results: defaultdict[Place, dict[PeerId, Result | None]] = field(
        default_factory=lambda: defaultdict(dict)
    )
    sum_requests: dict[PeerId, SimulatedRequests] = field(default_factory=dict)
    record_requests: dict[PeerId, SimulatedRequests] = field(default_factory=dict)
    keepers: dict[PeerId, RecordKeeper] = field(default_factory=dict)

    def differing_records(self, peers: Iterable[PeerId]) -> InvariantViolation | None:
        """Return a violation unless these peers have the same record."""
        records = {peer: self.keepers[peer].record for peer in peers}
        if len({record.digest() for record in records.values()}) <= 1:
            return None
        sizes = {peer: record.size for peer, record in records.items()}
        return InvariantViolation(f"the records differ; their signatures are {sizes}")


class SimulatedStudy:
    """Makes the sums of one process, and keeps its record. The process must have its lifecycle."""

    def __init__(
        self, study: Study, process: SimulatedProcess, network: FaultyNetwork, context: Context
    ) -> None:
        self._study, self._process, self._network = study, process, network
        masking, genesis = None, network.genesis
        if (terms := genesis.terms.secure_sums) is not None:
            sign, draw = sign_as(process.name), process.rng.randrange
            masking = Masking(genesis.swarm_id, study.allowlist, terms.needed, sign, verify, draw)
        requests = SimulatedRequests(process, network, study.sum_requests)
        self._sums = ValueSums(
            process.life,
            process.life.machine.state,
            requests,
            process.disk.sums,
            masking,
            process.name.encode(),
        )
        requests.answer = self._sums.answer
        requests, log = (
            SimulatedRequests(process, network, study.record_requests),
            process.disk.record,
        )
        self.keeper = study.keepers[process.name] = RecordKeeper(
            context, process.life, requests, verify, name="", stored=log, store=log.append
        )
        requests.answer = self.keeper.answer
        run_task(self.keeper.run())

    def allow_absence(self) -> None:
        """Record that a user has left a peer out, so that sums may lack its values."""
        self._study.is_faultless = False

    async def reach(self, round: int, stage: Stage) -> None:
        """Go on to a stage of the program, and make its sum if it has one."""
        if stage is Stage.BEFORE:
            self._sums.joined()
        self._sums.places.enter(round, stage)
        await self.keeper.confirm()
        if stage is not Stage.TRAINING:
            await self._sum()
        if stage is Stage.AFTER:
            self._sums.places.leave()

    async def _sum(self) -> None:
        study, name, place = self._study, self._process.name, self._sums.places.next
        if not study.makes_sums:
            return
        try:
            result = await self._sums.sum(
                _values(name, place), {"round": place.round}, Origin(), {}
            )
        except SumError:
            result = None  # too few members; the program goes on without the sum
        study.results[place][name] = result
        owners = () if result is None else result.owners
        if study.is_faultless and len(owners) < len(self._network.nodes):
            raise InvariantViolation(f"{name} has a sum of only {owners} at {place}")
        if result is not None and not _is_exact(result):
            raise InvariantViolation(f"{name} has a wrong sum of {owners} at {place}")


def _values(peer: PeerId, place: Place) -> NamedArrays:
    rng = np.random.default_rng([int(peer[1:]), place.round, place.stage])
    floats = rng.standard_normal(4) * [1e-9, 1.0, 1e9, 1e20]
    return {"counts": rng.integers(-(1 << 52), 1 << 52, 2), "floats": floats}


def _is_exact(result: Result) -> bool:
    """Whether the counts are right, and the floats but for their last bit."""
    owned = [_values(owner, result.place) for owner in result.owners]
    for name, sums in unpack(result.fields, result.data).items():
        for index, value in enumerate(sums.tolist()):
            expected = sum((Fraction(each[name][index].item()) for each in owned), Fraction(0))
            tolerance = abs(expected) / 2**51 if name == "floats" else 0
            if abs(Fraction(value) - expected) > tolerance:
                return False
    return bool(result.fields)
