"""When a round closes, and which updates are merged in it."""

from collections.abc import Mapping
from dataclasses import replace
from math import ceil

import msgspec
import pytest

from p2pfl_torrent.core.exchange.exchange_events import Substitute
from p2pfl_torrent.core.exchange.round_closing import (
    MIN_FILL_FACTOR,
    DeadlineWindow,
    RoundProgress,
    close_decision,
    expired_updates,
    measure_progress,
    predicted_miss,
    select_contributions,
)
from p2pfl_torrent.core.model.aggregation import staleness_factor
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from tests.core.small_registries import make_registry, update
from tests.core.swarm_world import terms

TERMS = terms(max_staleness=2, fill_max_age=2)
A, B, C = PeerId("a"), PeerId("b"), PeerId("c")
SIZE = update(1).header.payload_bytes


class Verified:
    """The verified bytes of each update, and the updates of which a holder has missing chunks."""

    def __init__(self, here: Mapping[UpdateId, int], offered: set[UpdateId]) -> None:
        self._here, self._offered = here, offered

    def bytes_verified(self, update: UpdateId) -> int:
        return self._here.get(update, 0)

    def missing_available(self, update: UpdateId, among: object) -> bool:
        return update in self._offered


def stand(
    made: UpdateRegistry, downloads: Verified, live: Mapping[PeerId, int], round: int = 2
) -> RoundProgress:
    return measure_progress(
        local=A,
        round=round,
        round_terms=TERMS,
        registry=made,
        downloads=downloads,
        live=live,
        expected=live,
    )


def count(
    made: UpdateRegistry, round: int, dead: set[PeerId] | None = None
) -> list[tuple[str, int, str]]:
    found = select_contributions(
        local=A, round=round, round_terms=TERMS, registry=made, dead=dead or set()
    )
    return [(c.manifest.owner, c.manifest.round, c.status) for c in found]


def test_progress_is_measured_by_the_updates_that_others_announced() -> None:
    mine, whole, part = update(2), update(2, "b"), update(2, "c")
    made = make_registry((mine, "#########"), (whole, "#########"), (part, "##......."))
    state = stand(made, Verified({part.update: 700}, {part.update}), {A: 1, B: 1, C: 1})
    assert state == RoundProgress((C,), False, True, SIZE + 700, 2 * SIZE, SIZE - 700, viable=True)
    assert state.completeness == (SIZE + 700) / (2 * SIZE)
    nobody_has_it = stand(made, Verified({part.update: 700}, set()), {A: 1, B: 1})
    assert nobody_has_it == RoundProgress((), False, True, SIZE + 700, 2 * SIZE, 0, viable=True)


def critical(manifest: Manifest, share: float) -> list[int]:
    """Return this share of the chunks, those with the highest rank."""
    ranked = sorted(range(9), key=lambda chunk: -manifest.entries[chunk].rank)
    return ranked[: ceil(share * 9)]


def without(manifest: Manifest, *chunks: int) -> str:
    return "".join("." if chunk in chunks else "#" for chunk in range(9))


def test_a_round_is_viable_with_the_critical_chunks_of_a_quorum() -> None:
    mine, b, c = update(2), update(2, "b"), update(2, "c")
    (first, second, third), (of_c, *_) = critical(b, 0.3), critical(c, 0.3)

    def viable(held_b: str, held_c: str, live: str = "abcd", round: int = 2) -> bool:
        made = make_registry((mine, "#########"), (b, held_b), (c, held_c), critical_share=0.3)
        downloads = Verified({}, set())
        return stand(made, downloads, {PeerId(name): 1 for name in live}, round).viable

    others = [chunk for chunk in range(9) if chunk not in (first, second, third)]
    assert viable(without(b, *others), ".........")  # mine and b's: two of four
    for chunk in (first, second, third):
        assert not viable(without(b, chunk), ".........")
    assert not viable("#########", without(c, of_c), "abcdef")  # three of six are needed
    assert viable("#########", without(c, *others_of(c)), "abcdef")
    assert not viable("#########", "#########", round=3)  # of the round before


def others_of(manifest: Manifest) -> list[int]:
    return [chunk for chunk in range(9) if chunk not in critical(manifest, 0.3)]


def test_a_newcomer_does_not_count_for_the_quorum_before_its_first_round() -> None:
    made = make_registry((update(2), "#########"), (update(2, "b"), "#########"))
    live = {A: 1, B: 1, C: 1, PeerId("d"): 1}
    newcomer = PeerId("e")
    assert stand(made, Verified({}, set()), {**live, newcomer: 3}).viable
    assert not stand(made, Verified({}, set()), {**live, newcomer: 2}).viable


def test_a_contribution_has_the_share_of_critical_chunks_that_are_here() -> None:
    b = update(2, "b")
    (first, *_) = critical(b, 0.5)
    made = make_registry((b, without(b, first)), critical_share=0.5)
    (found,) = select_contributions(local=A, round=2, round_terms=TERMS, registry=made, dead=set())
    assert found.critical_completeness == pytest.approx(4 / 5)


def test_a_round_without_other_updates_is_complete() -> None:
    state = stand(make_registry((update(2), "#########")), Verified({}, set()), {A: 1})
    assert state.completeness == 1.0
    assert not state.waiting_for
    assert not state.has_missing


def test_a_round_waits_neither_for_newcomers_nor_for_equivocators() -> None:
    made = make_registry((update(2, "b"), "........."))
    made.record_header(update(2, "b", salt="other").signed)
    state = stand(made, Verified({}, set()), {A: 1, B: 1, C: 3})
    assert state.waiting_for == ()
    assert stand(made, Verified({}, set()), {A: 1, B: 1, C: 2}).waiting_for == (C,)


def test_which_updates_are_merged_and_with_which_status() -> None:
    made = make_registry(
        (update(2, "a"), "#########"),
        (update(2, "b"), "##......."),
        (update(2, "c"), "........."),
        (update(1, "c"), "#########"),
        (update(1, "d"), "####....."),
    )
    assert count(made, 2) == [("a", 2, "complete"), ("b", 2, "partial"), ("c", 1, "late")]
    assert count(made, 2, {B})[1] == ("b", 2, "dead")
    # An incomplete late update is merged in the last round that allows it.
    assert ("d", 1, "late") in count(made, 3)


def test_a_late_update_has_less_weight() -> None:
    made = make_registry((update(1, "b"), "#########"))
    for round in (1, 2, 3):
        (found,) = select_contributions(
            local=A, round=round, round_terms=TERMS, registry=made, dead=set()
        )
        assert found.weight == 10 * staleness_factor(round - 1)
    assert (
        select_contributions(local=A, round=4, round_terms=TERMS, registry=made, dead=set()) == ()
    )


def test_missing_chunks_are_replaced_by_older_ones_up_to_an_age() -> None:
    old, older, part = update(2, "b"), update(1, "b"), update(4, "b")
    made = make_registry((older, "#########"), (old, "####....."), (part, "##......."))
    made.mark_merged(old.update, range(4), 2)
    made.mark_merged(older.update, range(9), 1)
    (found,) = select_contributions(local=A, round=4, round_terms=TERMS, registry=made, dead=set())
    assert found.chunks == (0, 1)
    # The oldest is three rounds old.
    assert found.substitutes == {2: Substitute(old.update, 10.0), 3: Substitute(old.update, 10.0)}


def test_an_older_substitute_has_less_weight_but_never_none() -> None:
    first, second, part = update(1, "b"), update(2, "b"), update(3, "b")
    made = make_registry((first, "#########"), (second, "####....."), (part, "##......."))
    made.mark_merged(first.update, range(9), 1)
    made.mark_merged(second.update, range(4), 2)

    def weights(decay: float) -> list[float]:
        agreed = msgspec.structs.replace(TERMS, fill_decay=decay)
        (found,) = select_contributions(
            local=A, round=3, round_terms=agreed, registry=made, dead=set()
        )
        return [fill.weight / found.weight for _, fill in sorted(found.substitutes.items())]

    assert weights(0.25) == [0.25] * 2 + [0.0625] * 5
    assert weights(1e-300) == [MIN_FILL_FACTOR] * 7


@pytest.mark.parametrize("fill", ["renormalise", "round_start"])
def test_with_other_fills_no_older_chunk_is_used(fill: str) -> None:
    old, part = update(1, "b"), update(2, "b")
    made = make_registry((old, "#########"), (part, "##......."))
    made.mark_merged(old.update, range(9), 1)
    agreed = msgspec.structs.replace(TERMS, fill=fill)
    (found,) = select_contributions(local=A, round=2, round_terms=agreed, registry=made, dead=set())
    assert (found.chunks, dict(found.substitutes)) == ((0, 1), {})


def test_a_late_update_that_is_merged_is_no_substitute_too() -> None:
    late, part = update(1, "b"), update(2, "b")
    made = make_registry((late, "#########"), (part, "##......."))
    found = select_contributions(local=A, round=2, round_terms=TERMS, registry=made, dead=set())
    assert [(c.manifest.round, dict(c.substitutes)) for c in found] == [(1, {}), (2, {})]


def test_an_expired_update_is_reported_once() -> None:
    first, second = update(1, "b"), update(2, "c")
    made = make_registry((first, "#........"), (second, "........."))
    assert [known.manifest.owner for known in expired_updates(made, 4, 2)] == [B]
    made[first.update].reported_dropped = True
    assert expired_updates(made, 4, 2) == []
    made.mark_merged(second.update, (), 3)
    assert expired_updates(made, 9, 2) == []


def progress(**changes: object) -> RoundProgress:
    """Half of the only expected update is here, and a holder has the other 500 bytes."""
    half = RoundProgress(
        (B,),
        False,
        True,
        bytes_verified=500,
        bytes_announced=1000,
        bytes_available=500,
        viable=False,
    )
    return replace(half, **changes)  # type: ignore[arg-type]


def windows(**changes: object) -> DeadlineWindow:
    """Ten seconds are left, in which 100 bytes can arrive."""
    ten = DeadlineWindow(seconds_left=10.0, extension=5.0, rate=10.0, settled=False)
    return replace(ten, **changes)  # type: ignore[arg-type]


COMPLETE = {"waiting_for": (), "has_missing": False, "bytes_verified": 1000, "bytes_available": 0}
NOBODY = {"waiting_for": (), "bytes_available": 0}


@pytest.mark.parametrize(
    ("state", "window", "min_completion", "is_hopeless", "expected"),
    [
        ({}, {}, 0.0, False, None),
        (COMPLETE, {}, 0.0, False, "complete"),
        (COMPLETE, {"seconds_left": 0.0}, 0.9, False, "complete"),
        ({"waiting_for": ()}, {"settled": True}, 0.0, False, None),
        (NOBODY, {"settled": True}, 0.0, False, "settled"),
        (NOBODY, {}, 0.0, False, None),
        ({}, {"seconds_left": 0.0}, 0.0, False, "deadline"),
        ({}, {"seconds_left": 0.0}, 0.55, False, "extend"),
        ({}, {"seconds_left": 0.0}, 0.56, False, "deadline"),
        ({"viable": True}, {"seconds_left": 0.0}, 0.55, False, "deadline"),
        ({"viable": True}, {}, 0.55, False, None),
        ({"viable": True}, {}, 0.55, True, "deadline"),
        ({}, {"seconds_left": 0.0, "extension": 0.0}, 0.55, False, "deadline"),
        ({"bytes_available": 10}, {"seconds_left": 0.0}, 0.55, False, "deadline"),
        ({}, {}, 0.0, True, "deadline"),
        ({}, {}, 0.55, True, None),
        ({"unannounced": True}, {}, 0.0, True, None),
        ({"has_missing": False}, {}, 0.0, True, None),
    ],
)
def test_close_decision(
    state: dict[str, object],
    window: dict[str, object],
    min_completion: float,
    is_hopeless: bool,
    expected: str | None,
) -> None:
    found = close_decision(
        progress(**state), windows(**window), min_completion, lambda: is_hopeless
    )
    assert found == expected


def test_predicted_miss() -> None:
    assert predicted_miss(progress(), windows()) == 0.8
    assert predicted_miss(progress(), windows(seconds_left=50.0)) == 0.0
    assert predicted_miss(progress(), windows(seconds_left=-1.0)) == 1.0
    for unknown in (windows(seconds_left=None), windows(rate=0.0)):
        assert predicted_miss(progress(), unknown) == 0.0
    assert predicted_miss(progress(**COMPLETE), windows()) == 0.0
