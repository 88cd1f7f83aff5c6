"""Tables of faults as timed actions."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from testnet.faults.timeline import Action, ActionScheduler, TimedAction, read, select
from testnet.testnet_errors import DescriptionError
from tests.testnet.plans import a_plan

HORIZON = 600.0


def timeline(*tables: dict[str, Any], peers: int = 10, seed: int = 1) -> list[TimedAction]:
    return list(read(tables, a_plan(peers, seed=seed), HORIZON))


def test_a_partition_begins_and_ends() -> None:
    one = {"action": "partition", "peers": "peer-1..2", "others": "peer-3", "at": 5, "for": 20}
    sides = (("peer-1", "peer-2"), ("peer-3",))
    assert timeline(one) == [
        TimedAction(1, 5.0, Action("faults[1]", "partition", *sides)),
        TimedAction(1, 25.0, Action("faults[1]", "partition", *sides, ends=True)),
    ]


def test_the_other_side_defaults_to_all_others() -> None:
    [cut] = timeline({"action": "partition", "peers": ["peer-1", "peer-4"], "at": 0}, peers=4)
    assert cut.action.others == ("peer-2", "peer-3", "bootstrap")


def test_a_restart_is_a_kill_and_a_start_after_the_round_began() -> None:
    both = timeline({"action": "restart", "peers": "peer-2", "round": 2, "at": 1, "after": 7})
    assert [(each.round, each.after, each.action.what) for each in both] == [
        (2, 1.0, "kill"),
        (2, 8.0, "start"),
    ]


def test_a_battery_drains_in_steps() -> None:
    steps = timeline({"action": "battery_drain", "peers": "peer-1", "at": 10, "over": 100})
    values = [each.action.value for each in steps[:-2]]
    assert values == sorted(values, reverse=True)
    assert 0 < values[-1] < values[0] < 1
    assert [(each.after, each.action.what, each.action.ends) for each in steps[-2:]] == [
        (110.0, "kill", False),
        (110.0, "battery_drain", True),
    ]


def test_an_intermittent_peer_ends_connected() -> None:
    turns = timeline(
        {"action": "intermittent", "share": 0.3, "on": 3, "off": 2, "at": 0, "for": 90}
    )
    for peer in {each.action.peers for each in turns}:
        own = [each for each in turns if each.action.peers == peer]
        assert [each.action.ends for each in own] == [n % 2 == 1 for n in range(len(own))]
        assert own[-1].action.ends
        assert own[-1].after <= 90
        assert all(peer[0] not in each.action.others for each in own)
        assert all("bootstrap" in each.action.others for each in own)
    assert len({each.action.peers for each in turns}) == 3


def test_swings_stay_in_their_range_and_end() -> None:
    table = {"action": "bandwidth_swings", "peers": "all", "range": [0.1, 0.5], "period": 5}
    swings = timeline({**table, "at": 0, "for": 20}, peers=2)
    begun = [each for each in swings if not each.action.ends]
    assert len(begun) == 8
    assert all(0.1 <= each.action.value <= 0.5 for each in begun)
    assert [each.after for each in swings if each.action.ends] == [20.0, 20.0]


def test_random_faults_end_at_the_horizon() -> None:
    turns = timeline({"action": "intermittent", "peers": "all", "on": 60, "off": 60, "round": 1})
    assert max(each.after for each in turns) <= HORIZON


def test_another_table_does_not_change_earlier_ones() -> None:
    drawn = {"action": "freeze", "share": 0.4, "at": 3}
    alone = timeline(drawn)
    assert timeline(drawn, {"action": "kill", "share": 0.5, "at": 3})[0] == alone[0]
    assert timeline(drawn, seed=2) != alone


@pytest.mark.parametrize(
    ("text", "numbers"),
    [
        ("peer-3", [3]),
        ("3", [3]),
        ("peer-2..4", [2, 3, 4]),
        ("peer-2..peer-4", [2, 3, 4]),
        ("4,peer-1", [1, 4]),
        ("phone", [1, 3]),
        ("all", [1, 2, 3, 4]),
        ("3..9", [3, 4]),
    ],
)
def test_peers_are_selected_by_text(text: str, numbers: list[int]) -> None:
    plan = a_plan(4, devices=("phone", "edge"))
    assert select(text, plan) == tuple(f"peer-{number}" for number in numbers)


@pytest.mark.parametrize("text", ["peer-5", "", "peer-4..3", "fone", "1,,2"])
def test_a_text_that_selects_no_peer_is_an_error(text: str) -> None:
    with pytest.raises(ValueError, match=r"selects no peer: use peer-1 to peer-4, .* device"):
        select(text, a_plan(4))


@pytest.mark.parametrize(
    ("table", "told"),
    [
        ({"at": 1}, r"faults\[1\]\.action may not be None: use kill, "),
        ({"action": "kil", "at": 1}, r"faults\[1\]\.action .* did you mean kill\?"),
        ({"action": "kill", "peers": "all"}, r"faults\[1\]\.at \(kill\): say when"),
        ({"action": "kill", "at": 1}, r"faults\[1\]\.peers \(kill\): say which"),
        ({"action": "kill", "at": 1, "peer": "all"}, r"faults\[1\]\.peer .*did you mean peers\?"),
        (
            {"action": "kill", "at": 1, "peers": "x"},
            r"faults\[1\]\.peers \(kill\): 'x' selects no peer",
        ),
        ({"action": "kill", "at": 1, "peers": {}}, r"faults\[1\]\.peers \(kill\): must be a text"),
        ({"action": "kill", "at": -1, "peers": "all"}, r"\.at \(kill\): must be from 0 to"),
        ({"action": "kill", "at": float("nan"), "peers": "all"}, r"\.at \(kill\): must be from 0"),
        ({"action": "kill", "round": 0, "peers": "all"}, r"\.round \(kill\): must be a round's"),
        ({"action": "kill", "at": 1, "share": 1.5}, r"\.share \(kill\): must be from 0 to 1"),
        ({"action": "slow_link", "at": 1, "peers": "all"}, r"\.factor \(slow_link\): is missing"),
        ({"action": "heal", "at": 1, "peers": "all"}, r"faults\[1\]\.peers \(heal\): is not a key"),
        (
            {"action": "partition", "at": 1, "peers": "all"},
            r"\.others \(partition\): no peer is left",
        ),
        (
            {"action": "partition", "at": 1, "peers": "1..3", "others": "3"},
            r"\.others \(partition\): peer-3 is on both sides",
        ),
        (
            {"action": "bandwidth_swings", "at": 1, "peers": "1", "range": [1, 0.5], "period": 1},
            r"\.range \(bandwidth_swings\): must have the lower number first",
        ),
    ],
)
def test_an_error_names_the_table_and_its_key(table: dict[str, Any], told: str) -> None:
    with pytest.raises(DescriptionError, match=told):
        timeline(table)


TABLES = st.lists(
    st.one_of(
        st.fixed_dictionaries(
            {"action": st.sampled_from(["kill", "freeze", "disk_full", "partition"]),
             "share": st.floats(0, 0.5), "at": st.floats(0, 100)}
        ),
        st.fixed_dictionaries(
            {"action": st.just("intermittent"), "peers": st.sampled_from(["1..3", "all"]),
             "on": st.floats(0.5, 30), "off": st.floats(0.5, 30), "round": st.integers(1, 3)}
        ),
        st.fixed_dictionaries(
            {"action": st.just("slow_link"), "peers": st.just("2"), "factor": st.floats(0.01, 1),
             "at": st.floats(0, 100), "for": st.floats(0, 1e4)}
        ),
    ),
    max_size=5,
)  # fmt: skip


@pytest.mark.thorough
@given(tables=TABLES, seed=st.integers(0, 99))
def test_every_action_is_returned_once_in_order(tables: list[dict[str, Any]], seed: int) -> None:
    drawn = timeline(*tables, peers=6, seed=seed)
    assert drawn == timeline(*tables, peers=6, seed=seed)
    player, given_ = ActionScheduler(drawn), []
    for now in range(0, 1200, 50):
        if now % 100 == 0:
            player.round_started(now // 100, float(now))
        given_ += player.pop_due(float(now))
    given_ += player.pop_due(1e9)
    began = {round: 100.0 * max(round, 1) for round in range(1, 4)}
    began[1] = 100.0
    wanted = sorted(drawn, key=lambda each: began[each.round] + each.after)
    assert sorted(map(repr, given_)) == sorted(repr(each.action) for each in wanted)
    assert not player.pop_due(1e9)


def test_nothing_is_due_before_its_round_begins() -> None:
    player = ActionScheduler(timeline({"action": "kill", "peers": "1", "round": 2}))
    assert not player.pop_due(1e9)
    player.round_started(1, 0.0)
    assert not player.pop_due(1e9)
    player.round_started(3, 50.0)  # a peer that has missed round 2 begins the third
    assert [action.what for action in player.pop_due(50.0)] == ["kill"]


def test_faults_that_were_never_due_are_listed_once() -> None:
    player = ActionScheduler(
        timeline(
            {"action": "freeze", "peers": "1", "at": 0, "for": 60},
            {"action": "battery_drain", "peers": "2", "at": 0, "over": 100},
            {"action": "bandwidth_swings", "peers": "3", "range": [0.1, 1], "period": 1, "at": 50},
            {"action": "kill", "peers": "4", "round": 3},
        )
    )
    player.round_started(1, 0.0)
    player.pop_due(15.0)  # the freeze, and the first step of the battery
    assert [(action.what, action.peers) for action in player.missed()] == [
        ("slow_link", ("peer-3",)),
        ("kill", ("peer-2",)),
        ("kill", ("peer-4",)),
    ]
    player.round_started(3, 20.0)
    player.pop_due(1e9)
    assert not player.missed()


def test_peers_that_will_be_restarted_are_known() -> None:
    player = ActionScheduler(timeline({"action": "restart", "peers": "1", "at": 0, "after": 5}))
    assert not player.will_start("peer-1")
    player.round_started(1, 0.0)
    player.pop_due(1.0)
    assert player.will_start("peer-1")
    assert not player.will_start("peer-2")
    player.pop_due(5.0)
    assert not player.will_start("peer-1")


def test_an_action_has_the_round_in_which_it_became_due() -> None:
    kill = Action("faults[1]", "kill", ("peer-1",))
    scheduler = ActionScheduler([TimedAction(2, at, kill) for at in (0, 15)])
    for round in (1, 2, 3):
        scheduler.round_started(round, 10.0 * round)
    assert [action.round for action in scheduler.pop_due(40.0)] == [2, 3]
