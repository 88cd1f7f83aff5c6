"""Checking faults before a fleet starts."""

from dataclasses import replace
from typing import Any

import pytest

from testnet.faults import fault_checks
from testnet.plans.description import Fleet, from_mapping
from testnet.plans.planning import plan
from testnet.testnet_errors import DescriptionError
from tests.testnet.machines import a_machine

CUT = {"action": "partition", "peers": "1", "at": 1}
SLOW = {"action": "slow_link", "peers": "1", "at": 1, "factor": 0.5}
LOSSY = {"action": "lossy_link", "peers": "1", "at": 1, "loss": 0.5}
DRAIN = {"action": "battery_drain", "peers": "1", "at": 1, "over": 10}
SLOWER = {"action": "cpu_throttle", "peers": "1", "at": 1, "cpus": 0.5}
FULL = {"action": "disk_full", "peers": "1", "at": 1}
LATE = {"action": "clock_skew", "peers": "1", "at": 1, "seconds": 5}
COMES_AND_GOES = {"action": "intermittent", "peers": "all", "at": 0, "on": 0.5, "off": 0.5}
SWINGS = {"action": "bandwidth_swings", "peers": "1", "at": 1, "range": [0.1, 1], "period": 1}
KILL = {"action": "kill", "peers": "1", "at": 1}


def a_fleet(*faults: dict[str, Any], **values: Any) -> Fleet:
    base = {"devices": {"smartphone_low": 3}, "rounds": 2, "faults": list(faults)}
    return from_mapping({**base, **values})


def told(fleet: Fleet, **machine: Any) -> tuple[str, ...]:
    here = a_machine(**machine)
    made = plan(fleet, here)
    return fault_checks.add_fault_problems(fleet, made, here).not_enforced[len(made.not_enforced) :]


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ({**KILL, "action": "kil"}, r"faults\[2\]\.action may not be 'kil': did you mean kill"),
        ({**KILL, "peers": "peer-99"}, r"faults\[2\]\.peers \(kill\): 'peer-99' selects no peer"),
        ({**KILL, "round": 3}, r"faults\[2\]\.round \(kill\): is 3, but the fleet has 2 rounds"),
    ],
)
def test_a_wrong_fault_is_an_error(fault: dict[str, Any], words: str) -> None:
    with pytest.raises(DescriptionError, match=words):
        told(a_fleet(KILL, fault))
    assert told(a_fleet(KILL, {**KILL, "round": 2})) == ()


@pytest.mark.parametrize("fault", [CUT, SLOW, LOSSY, DRAIN, COMES_AND_GOES, SWINGS])
def test_loopback_links_cannot_be_changed(fault: dict[str, Any]) -> None:
    [sentence] = told(a_fleet(KILL, fault, backend="process"))
    assert sentence.startswith("faults[2], ")
    assert sentence.endswith("with the back end process, all peers share loopback.")
    assert told(a_fleet(KILL, fault, backend="netns")) == ()


def test_faults_that_need_shaped_links_are_reported() -> None:
    unshaped = a_fleet(CUT, SLOW, LOSSY, backend="docker", network_simulation=False)
    assert [sentence[:20] for sentence in told(unshaped)] == [
        "faults[1], partition",
        "faults[2], slow_link",
        "faults[3], lossy_lin",
    ]
    in_namespaces = replace(unshaped, backend="netns")
    assert len(told(in_namespaces)) == 2  # partitions work without shaped links there
    [only] = told(a_fleet(SLOW, LOSSY, backend="netns"), netem=False, queue=False)
    assert only == "faults[2], lossy_link: only rates are shaped here, not loss."


def test_faults_that_need_limits_root_or_a_library_are_reported() -> None:
    [only] = told(a_fleet(SLOWER, backend="netns"), why_no_limits="There are no groups.")
    assert only == "faults[1], cpu_throttle: There are no groups."
    assert told(a_fleet(SLOWER, backend="docker"), why_no_limits="There are no groups.") == ()
    [only] = told(a_fleet(FULL), root=False)
    assert "only root can mount" in only
    assert told(a_fleet(FULL)) == ()
    [only] = told(a_fleet(LATE, backend="docker"))
    assert "clock_skew needs the back end process or netns" in only
