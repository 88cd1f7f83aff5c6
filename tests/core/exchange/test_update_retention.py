"""Which files a closed round makes useless."""

import pytest
from msgspec.structs import replace

from p2pfl_torrent.core.exchange.exchange_events import CloseRound
from p2pfl_torrent.core.exchange.update_retention import passed_averages, superseded
from p2pfl_torrent.core.transfer.average_manifest import AveragedChunk, make_average_manifest
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from tests.store.test_update_store import LAYOUT, SWARM, Update

AVERAGES = {0: ("anna", None, 1.0)}
CLOSE = CloseRound(2, "complete", 3, (), (), (), 1.0, False, False, True, averages=AVERAGES)


def three_rounds():
    registry, ids = UpdateRegistry(len(LAYOUT.chunks), 1.0), {}
    for round in (1, 2, 3):
        update = Update("anna", round)
        registry.record_header(update.manifest.signed)
        averages = make_average_manifest(
            {0: AveragedChunk(update.files[0], (update.id,))},
            layout=LAYOUT,
            swarm=SWARM,
            round=round,
            signer="anna",
            base_hash=bytes(32),
            sign=lambda message: b"signed by anna",
        )
        for kind, manifest in (("update", update.manifest), ("averages", averages)):
            registry.add(manifest)
            ids[f"{kind} {round}"] = manifest.update
    return registry, ids


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ["update 1", "averages 1", "update 2"]),
        ({"missing": ("ben",)}, ["update 1", "update 2"]),
        ({"unconfirmed": 1}, []),
        ({"averages": {}}, []),
        ({"averages": None}, []),
    ],
)
def test_only_files_that_nobody_can_need_are_superseded(changes, expected) -> None:
    registry, ids = three_rounds()
    found = superseded(registry, replace(CLOSE, **changes), 1, ["anna"])
    assert found == [ids[name] for name in expected]


def test_earlier_averages_stay_for_a_member_that_has_sat_the_round_out() -> None:
    registry, ids = three_rounds()
    assert ids["averages 1"] in superseded(registry, CLOSE, 1, ["anna"])
    assert ids["averages 1"] not in superseded(registry, CLOSE, 1, ["anna", "ben"])


def test_averages_stay_until_every_member_has_published_in_a_later_round() -> None:
    registry, ids = three_rounds()
    assert passed_averages(registry, 2, ["anna"]) == [ids["averages 1"]]
    assert passed_averages(registry, 2, ["anna", "ben"]) == []
    registry.record_header(Update("ben", 1).manifest.signed)  # and then ben was declared dead
    assert passed_averages(registry, 2, ["anna"]) == []
