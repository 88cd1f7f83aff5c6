"""Which chunk of a holder is begun next."""

from random import Random

import pytest

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.picker import Picker, PickerPolicy
from tests.core.picker_invariants import check_picker
from tests.core.picker_pictures import Scene, picker
from tests.core.transfer import test_layered_manifests as layered

P1 = PeerId("p1")


def test_the_rarest_chunk_is_requested_first() -> None:
    assert picker("2213", active_requests=1).take("p0", 1) == "2"
    assert picker("33132", active_requests=1).take("p0", 2) == "24"


def test_rarity_is_exact_among_many_chunks() -> None:
    availability = "3" * 700 + "1" + "3" * 300
    scene = picker(availability, active_requests=1)
    assert [request.chunk for request in scene.ask("p0")] == [700]


def test_the_order_follows_changes_of_rarity() -> None:
    scene = picker("1122", active_requests=1)
    scene.holder("p2", "*   ").holder("p3", "*   ")
    assert scene.take("p0", 1) == "1"
    scene = picker("1122", active_requests=1)
    scene.holder("p2", "**  ")
    scene.picker.remove_holder(P1)  # now "2211"
    check_picker(scene.picker)
    assert scene.take("p0", 1) in "23"


def test_the_most_important_chunks_come_first_under_pressure() -> None:
    scene = picker("1111", importance="1423", pressure=1.0, tie_break_weight=0.0, active_requests=1)
    assert scene.take("p0", 4) == "1320"


def test_importance_is_multiplied_by_age() -> None:
    scene = picker(
        "1111",
        importance="1423",
        ages="9111",
        pressure=1.0,
        tie_break_weight=0.0,
        active_requests=1,
    )
    assert scene.take("p0", 1) == "0"


def test_pressure_shifts_the_order_from_rarity_to_importance() -> None:
    def first(pressure: float) -> str:
        scene = picker(
            "1222", importance="1239", pressure=pressure, tie_break_weight=0.0, active_requests=1
        )
        return scene.take("p0", 1)

    assert (first(0.0), first(0.25), first(0.75), first(1.0)) == ("0", "0", "3", "3")


def test_a_change_of_pressure_reorders_the_chunks() -> None:
    scene = picker("1222", importance="1239", tie_break_weight=0.0, active_requests=1)
    assert scene.take("p0", 1) == "0"
    scene.picker.set_deadline_pressure(1.0)
    assert scene.take("p0", 1) == "3"


def test_the_other_selections_ignore_rarity() -> None:
    by_importance = picker(
        "1222", importance="1239", tie_break_weight=0.0, selection="importance", active_requests=1
    )
    assert by_importance.take("p0", 1) == "3"
    drawn = {
        picker("1222", importance="1239", selection="random", seed=s, active_requests=1).take(
            "p0", 1
        )
        for s in range(40)
    }
    assert drawn == set("0123")


def test_peers_with_equal_views_take_different_chunks() -> None:
    first = [picker("1" * 9, seed=seed, active_requests=1).take("p0", 1) for seed in range(60)]
    assert len(set(first)) == 9


@pytest.mark.parametrize(("pressure", "owners_of_ten"), [(0.0, 9), (0.5, 6), (1.0, 6)])
def test_chunks_of_all_owners_are_requested_in_turn(pressure: float, owners_of_ten: int) -> None:
    scene = picker("1" * 20, owners=10, pressure=pressure, active_requests=1)
    owners = [scene.ask("p0")[0]]
    for _ in range(9):
        scene.answer(scene.waiting["p0"][0])
        owners.extend(scene.ask("p0"))
    assert len({request.update for request in owners}) >= owners_of_ten


def test_the_first_chunks_are_random() -> None:
    first = {
        picker("2221222", seed=seed, random_first=1, active_requests=1).take("p0", 2)[0]
        for seed in range(80)
    }
    assert first == set("0123456")
    second = {
        picker("2221222", seed=seed, random_first=1, active_requests=1).take("p0", 2)
        for seed in range(40)
    }
    assert all("3" in taken for taken in second)


@pytest.mark.parametrize(
    ("deadline", "rate", "first"),
    [(10.0, None, "1"), (0.001, 1e4, "1"), (10.0, 1e6, "012"), (0.0, None, "012")],
    ids=["not measured", "too slow", "fast enough", "no deadline"],
)
def test_importance_decides_among_the_rarest_chunks_if_their_owner_may_be_too_slow(
    deadline: float, rate: float | None, first: str
) -> None:
    chosen = set()
    for seed in range(50):
        scene = picker(
            "0001", importance="1829", seed=seed, active_requests=1, deadline_seconds=deadline
        )
        scene.holder("owner0", "****", rate=rate)
        scene.picker.set_deadline_pressure(0.0)
        chosen.add(scene.take("owner0", 1))
    assert chosen == set(first)


def order_of_layers(selection: str, seed: int) -> list[tuple[int, int]]:
    """Return the layer and the rank of each file of an update, in the order of the requests."""
    manifest = layered.update([10, 20, 30, 0, 0, 0, 0, 0], ranks=(0, 1))
    policy = PickerPolicy(selection=selection, random_first=0, active_requests=1)
    scene = Scene(Picker(layout=layered.LAYOUT, policy=policy, rng=Random(seed)), [manifest])
    scene.picker.add_update(manifest)
    files = map(int, scene.holder("p0", "******").take("p0", 6))
    return [(file // 2, manifest.entries[file].rank) for file in files]


@pytest.mark.parametrize("selection", ["importance", "rarest_first"])
def test_in_each_layer_the_important_chunks_come_first(selection: str) -> None:
    assert order_of_layers(selection, 0) == [(0, 1), (0, 0), (1, 1), (1, 0), (2, 1), (2, 0)]


def test_the_random_selection_keeps_the_order_of_the_layers_but_not_that_of_the_ranks() -> None:
    orders = {tuple(order_of_layers("random", seed)) for seed in range(60)}
    assert {tuple(layer for layer, _ in order) for order in orders} == {(0, 0, 1, 1, 2, 2)}
    assert len(orders) == 2**3
