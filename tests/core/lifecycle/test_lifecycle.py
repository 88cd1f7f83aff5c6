"""How a peer joins, and how it fetches the current weights from others, on a clock that jumps."""

import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, get_args
from unittest import mock

import msgspec
import numpy as np
import pytest
import trio

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.exchange.pace import Pace
from p2pfl_torrent.core.exchange.waiting import Patience
from p2pfl_torrent.core.lifecycle.catch_up import MAX_PAUSE
from p2pfl_torrent.core.lifecycle.gathering import Step
from p2pfl_torrent.core.lifecycle.join_procedure import JoinProcedure
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle, PeerPhase
from p2pfl_torrent.core.lifecycle.model_votes import Claim
from p2pfl_torrent.core.lifecycle.runtime import OwnState
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.user_events import PeerEvent
from p2pfl_torrent.runlog.history.event_text import describe_event
from tests.drivers.member_drivers import genesis

OTHERS = [PeerId(name) for name in "abcd"]
WEIGHTS = {"w": np.zeros(3)}


class FakeRuntime:
    """A runtime whose other members are ready for round 1, and claim what the test says.

    Attributes:
        claims: by member, the round it is in and the hash of its start weights.
        given: hashes of the weights that members give when asked.
        asked: when members were asked, and which.
    """

    def __init__(self) -> None:
        self.time = 100.0
        self.claims: dict[PeerId, Claim] = {}
        self.given: set[bytes] = set()
        self.asked: list[tuple[float, list[PeerId]]] = []
        self.fed: list[ev.ExchangeEvent] = []
        self.events: list[PeerEvent] = []
        self.members: Callable[[], list[PeerId]] = lambda: OTHERS

    def downloaders(self) -> set[PeerId]:
        return set()

    def bytes_sent(self) -> int:
        return 0

    def set_downlink(self, rate: int) -> None:
        pass

    def now(self) -> float:
        return self.time

    async def sleep(self, seconds: float) -> None:
        self.time += seconds

    def emit(self, event: PeerEvent) -> None:
        self.events.append(event)

    def others(self) -> list[PeerId]:
        return self.members()

    async def ask_claims(
        self, members: Sequence[PeerId], patience: float
    ) -> Mapping[PeerId, Claim]:
        self.asked.append((self.time, list(members)))
        return self.claims

    async def fetch_state(
        self, holders: Callable[[], Sequence[PeerId]], base_hash: bytes, until: float, **_: bool
    ) -> dict[str, Array] | None:
        return WEIGHTS if base_hash in self.given else None

    async def fetch_initial_state(self, until: float) -> OwnState | None:
        return None

    def feed(self, event: ev.ExchangeEvent) -> None:
        self.fed.append(event)


def lifecycle(runtime: Any) -> Lifecycle:
    membership: Any = SimpleNamespace(
        local=PeerId("e"),
        roster=lambda: [SimpleNamespace(peer=peer, joined_round=1) for peer in runtime.others()],
        joining=frozenset,
        left_for_good=frozenset,
        finished=frozenset,
        member_table={},
        health_multiplier=1.0,
        left_at_start={},
    )
    rounds = genesis("run").terms.rounds
    machine: Any = SimpleNamespace(
        local=PeerId("e"),
        round_terms=rounds,
        merges_missed_round=False,
        route=SimpleNamespace(review_downlink=lambda now: 0),
        mode=MODES["swarm"],
        layout=SimpleNamespace(is_masked=False),
        state=SimpleNamespace(pace=Pace(PeerId("e"), rounds), terms=genesis("run").terms),
    )
    return Lifecycle(
        runtime,
        machine,
        membership,
        genesis("run"),
        Patience(edges=1.0, members=1.0, linger=1.0),
        is_networked=True,
        recent_members=list,
    )


async def test_a_peer_that_gets_no_start_weights_says_so() -> None:
    """Four members are here, none is in a round, and none has the weights to begin with."""
    joining = JoinProcedure(lifecycle(FakeRuntime()), None, has_bootstrap=True)
    with pytest.raises(JoinError, match="Nobody gave the weights that the swarm begins with"):
        await joining.run()


async def test_two_of_five_begin_after_the_countdown_of_a_join_timeout() -> None:
    defaults = PeerConfig().federate
    runtime: Any = FakeRuntime()
    began = runtime.time
    runtime.members = lambda: OTHERS[:1] if runtime.time >= began + 10.0 else []
    life = lifecycle(runtime)
    life.round_terms = msgspec.structs.replace(
        life.round_terms, client_num=5, min_members=defaults.min_members
    )
    assert await life.gatherer(120.0).wait(own_round=1) is Step.BEGIN
    assert runtime.time - began == pytest.approx(120.0, abs=0.5)
    assert [event.in_seconds for event in runtime.events] == pytest.approx(
        [120, 110, 80, 50, 20], abs=1.0
    )
    first, *_, last = (describe_event(event, str) for event in runtime.events)
    assert first == "waits up to 2 min for 4 more members: 1 of 5 are here"
    assert re.fullmatch(r"waits up to [\d.]+ s for 3 more members: 2 of 5 are here", last or "")


async def test_a_long_wait_is_reported_every_ten_minutes() -> None:
    runtime: Any = FakeRuntime()
    runtime.members = list
    await lifecycle(runtime).gatherer(1240.0).wait(own_round=1)
    seconds = [event.in_seconds for event in runtime.events]
    assert seconds == pytest.approx([1240, 1210, 610, 10], abs=1.0)


async def test_a_long_download_from_a_waiting_peer_is_reported_once() -> None:
    runtime: Any = FakeRuntime()
    runtime.members = list
    runtime.downloaders = lambda: {"south"}
    await lifecycle(runtime).gatherer(20.0).wait(own_round=1)
    assert [event.downloading for event in runtime.events] == [(), ("south",)]


async def test_members_that_leave_while_they_are_asked_do_not_count() -> None:
    runtime = FakeRuntime()
    runtime.members = lambda: [] if runtime.asked else OTHERS
    gatherer = lifecycle(runtime).gatherer(60.0)
    assert gatherer.here(own_round=2).here >= gatherer.needed
    assert await gatherer.next_step(own_round=2) is Step.WAIT


async def test_silent_members_do_not_use_up_a_running_deadline() -> None:
    class Unanswered(FakeRuntime):
        async def ask_claims(self, members: object, patience: float) -> dict[PeerId, Claim]:
            await self.sleep(patience)
            return {}

    runtime = Unanswered()
    began = runtime.time
    await lifecycle(runtime).gatherer(60.0).wait(own_round=2, must_resume=lambda: True)
    assert runtime.time - began <= 2


async def test_members_are_asked_ever_more_rarely() -> None:
    runtime = FakeRuntime()
    began = runtime.time
    runtime.members = lambda: OTHERS[:2] if runtime.time < began + 10.0 else OTHERS[2:]
    assert await lifecycle(runtime).catch_up.take(1, 60.0) is None
    assert runtime.time == began + 60.0
    times = [time for time, _ in runtime.asked]
    pauses = [round(later - earlier, 6) for earlier, later in itertools.pairwise(times)]
    assert pauses == sorted(pauses)
    assert pauses[0] < 1.0
    assert pauses[-1] == MAX_PAUSE
    assert all(members == runtime.members() for time, members in runtime.asked if time == times[-1])


async def test_weights_that_do_not_come_are_replaced_by_others() -> None:
    runtime = FakeRuntime()
    runtime.claims = {
        OTHERS[0]: Claim(3, b"x"),
        OTHERS[1]: Claim(3, b"x"),
        OTHERS[2]: Claim(3, b"y"),
    }
    runtime.given = {b"y"}
    taken = await lifecycle(runtime).catch_up.take(1, 60.0)
    assert taken is not None
    assert (taken.round, taken.base_hash, taken.arrays) == (3, b"y", WEIGHTS)
    assert runtime.fed == [ev.FetchingState(True), ev.FetchingState(False), ev.FetchingState(True)]


@pytest.mark.parametrize(("download", "waited"), [(0, 10), (50, 60), (10**6, 1010)])
async def test_a_lone_member_waits_while_its_start_weights_are_downloaded(download, waited):
    runtime: Any = FakeRuntime()
    began = runtime.time
    runtime.members = list
    runtime.bytes_sent = lambda: min(runtime.time - began, download)
    assert await lifecycle(runtime).gatherer(10.0).wait(own_round=1) is Step.GIVE_UP
    assert runtime.time - began == pytest.approx(waited, abs=0.5)


async def test_a_peer_that_waits_for_min_members_is_joining() -> None:
    runtime: Any = FakeRuntime()
    runtime.members = lambda: OTHERS[:1]
    life: Any = lifecycle(runtime)
    life.round_terms = msgspec.structs.replace(life.round_terms, client_num=2, min_members=3)
    life.round, life.total, life._phase = 2, 5, "training"
    life.machine.live = {PeerId("e"): 1, OTHERS[0]: 1}
    life.machine.state = SimpleNamespace(
        has_too_few_members=True, joined=life.machine.live, draw=None, clock=None
    )
    life.machine.registry = SimpleNamespace(publishers=lambda round: set())
    runtime.claims = {OTHERS[0]: Claim(2, life.base_hash)}
    seen = []
    runtime.emit = lambda event: seen.append((event.members, life.phase, life.waits.is_gathering))
    await life.prepare_exchange(has_data=True)
    assert seen[-1] == (2, "joining", False)  # it still gives its weights to members that return
    assert life.phase == "training"


async def test_a_round_passes_through_the_phases_and_a_stopped_peer_stays_stopped():
    close = mock.Mock(spec=ev.CloseRound)
    runtime: Any = FakeRuntime()
    runtime.begin_round, runtime.outcome = mock.Mock(), mock.AsyncMock(return_value=close)
    life: Any = lifecycle(runtime)
    life.total, life.machine.live = 2, {}
    assert life.phase == "joining"
    life.begin(1, b"start")
    for after in ("training", "seeding"):
        assert life.phase == "training"
        life.begin_exchange(mock.Mock())
        assert life.phase == "exchanging"
        for _ in range(2):  # as after a cancelled call
            assert await life.wait_for_close(trio.lowlevel.checkpoint) is close
            assert life.phase == "aggregating"
        life.finish(b"result")
        assert life.phase == after
    life.stop()
    life.end_training()
    assert life.phase == "stopped"


def test_a_peer_can_stop_in_every_phase():
    for phase in set(get_args(PeerPhase)) - {"stopped"}:
        life = lifecycle(FakeRuntime())
        life._phase = phase
        life.stop()
        assert life.phase == "stopped"


class MovingSwarm(FakeRuntime):
    """Members that reach the next of these rounds during each download."""

    def __init__(self, rounds: Sequence[int], *, has_patches: bool) -> None:
        super().__init__()
        self._rounds, self._has_patches = iter(rounds), has_patches
        self._go_on()

    def _go_on(self) -> dict[str, Array]:
        round, self.time = next(self._rounds), self.time + 30.0
        self.claims = dict.fromkeys(OTHERS, Claim(round, bytes([round])))
        return WEIGHTS

    async def fetch_state(self, *args: Any, **kwargs: Any) -> dict[str, Array]:
        return self._go_on()

    async def fetch_by_patches(self, *args: Any) -> dict[str, Array] | None:
        return self._go_on() if self._has_patches else None


@pytest.mark.parametrize(
    ("rounds", "has_patches", "expected"),
    [
        pytest.param([1, 7, 9, 10, 10], True, (10, 0), id="the gap closes"),
        pytest.param([1, 4, 8], True, (4, 4), id="the gap grows"),
        pytest.param([1, 4], False, (1, 3), id="no patches"),
        pytest.param([1, 20, 21, 21], False, (21, 0), id="the run ends"),
    ],
)
async def test_a_slow_download_follows_the_swarm(
    rounds: list[int], has_patches: bool, expected: tuple[int, int]
) -> None:
    life = lifecycle(MovingSwarm(rounds, has_patches=has_patches))
    life.total = 20
    taken = await life.catch_up.take(1, 60.0)
    assert taken is not None
    assert (taken.round, taken.behind) == expected


@pytest.mark.parametrize(
    ("num_members", "claimed", "behind"),
    [(2, [1_000_000, 4], 3), (2, [19, 1], 0), (2, [19], 0), (4, [19], 0), (1, [4], 3)],
)
async def test_one_of_several_members_cannot_postpone_a_newcomer(num_members, claimed, behind):
    async def fetch_slowly(holders, base_hash, until, **_):
        runtime.time += 30.0
        runtime.claims = {OTHERS[k]: Claim(round, b"later") for k, round in enumerate(claimed)}
        return WEIGHTS if base_hash == bytes([1]) else None

    runtime: Any = MovingSwarm([1], has_patches=False)
    runtime.members, runtime.fetch_state = lambda: OTHERS[:num_members], fetch_slowly
    life = lifecycle(runtime)
    life.total = 20
    taken = await life.catch_up.take(1, 60.0)
    assert taken is not None
    assert (taken.round, taken.behind) == (1, behind)
