"""The properties of containers, without an engine."""

import subprocess
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from testnet.backends import BOOTSTRAP, PROBE, RUN_VARIABLE, ProcessSpec, ProcessStatus
from testnet.backends import containers as made
from testnet.plans.plan import Limits, LinkShape, PeerPlan, Plan, Shaping


def plan(addresses: list[str], shaping: Shaping = "rates", run: str = "a-run") -> Plan:
    peers = tuple(
        PeerPlan(number, f"peer-{number}", "phone", address, 4001, LinkShape(),
                 Limits(0.1, 256 << 20, 100))
        for number, address in enumerate(addresses, start=1)
    )  # fmt: skip
    return Plan(run, "fleet", "docker", 7, peers, "198.18.0.1", 4001, shaping, "reno")


def test_the_subnet_has_two_spare_addresses() -> None:
    fleet = plan([f"198.18.0.{n}" for n in range(2, 12)])
    subnet, gateway, bridge = made.network(fleet)
    assert (subnet, gateway) == ("198.18.0.0/24", "198.18.0.254")
    assert made.node_addresses(fleet)[PROBE] == "198.18.0.253"
    assert len(bridge) <= 15  # the longest name that the kernel allows for a device
    assert bridge != made.network(plan(["198.18.0.2"], run="another"))[2]


def test_runs_of_one_name_in_two_directories_share_nothing() -> None:
    one = plan(["198.18.0.2"])
    other = replace(one, home="a1b2c3")
    assert made.network(one)[2] != made.network(other)[2]
    asked = [
        made.settings(each, "peer-1", image="i", user="", congestion="") for each in (one, other)
    ]
    assert [each["name"] for each in asked] == ["p2pfl-a-run-peer-1", "p2pfl-a-run-a1b2c3-peer-1"]
    assert [each["labels"][made.RUN_LABEL] for each in asked] == ["a-run", "a-run-a1b2c3"]
    assert [each["environment"][RUN_VARIABLE] for each in asked] == ["a-run", "a-run-a1b2c3"]


def test_more_addresses_need_a_larger_subnet() -> None:
    subnet, gateway, _ = made.network(plan([f"198.18.0.{n}" for n in range(2, 254)]))
    assert subnet == "198.18.0.0/23"
    assert IPv4Address(gateway) in IPv4Network(subnet)


def test_addresses_may_lie_far_apart() -> None:
    assert made.network(plan(["198.19.4.7"]))[0] == "198.18.0.0/15"


def test_only_shaped_links_need_a_probe() -> None:
    assert list(made.node_addresses(plan(["198.18.0.2"], "none"))) == [BOOTSTRAP, "peer-1"]


def test_containers_have_no_privileges() -> None:
    settings = made.settings(plan(["198.18.0.2"]), "peer-1", image="i", user="7:7", congestion="")
    assert settings["cap_drop"] == ["ALL"]
    assert settings["security_opt"] == ["no-new-privileges"]
    assert settings["read_only"]
    assert settings["user"] == "7:7"
    assert settings["labels"][made.RUN_LABEL] == "a-run"
    assert settings["mem_limit"] == settings["memswap_limit"] == 256 << 20
    assert settings["pids_limit"] == 100
    assert "cpu_quota" not in settings  # set only when the peer listens
    assert settings["sysctls"] == {}


@pytest.mark.parametrize(
    ("cpus", "period", "quota"),
    [(None, 20_000, -1), (0.1, 20_000, 2_000), (2.0, 20_000, 40_000), (0.01, 100_000, 1_000)],
)
def test_cores_are_limited_by_a_quota_with_a_short_period(
    cpus: float | None, period: int, quota: int
) -> None:
    wanted = made.limit_settings(Limits(cpus=cpus))
    assert wanted == {"cpu_period": period, "cpu_quota": quota}
    read = made.read_limits({"CpuPeriod": period, "CpuQuota": quota, "PidsLimit": None})
    assert read == Limits(cpus=cpus)


def test_the_start_script_passes_any_arguments(tmp_path: Path) -> None:
    (tmp_path / "python").write_text('#!/bin/sh\nprintf "%s|" "$$" "$VALUE" "$@"\n')
    (tmp_path / "python").chmod(0o755)
    log = tmp_path / "a log"
    process = ProcessSpec("some.module", ["it's", "$HOME *"], {"VALUE": 'a "b" $c'}, log)
    text = made.script(process, str(log), {})
    with subprocess.Popen(
        ["sh", "-c", text], env={"PATH": f"{tmp_path}:/usr/bin:/bin"}, cwd=tmp_path
    ) as shell:
        assert shell.wait(30) == 0
    said = log.read_text().split("|")
    assert said == [str(shell.pid), 'a "b" $c', "-m", "some.module", "it's", "$HOME *", ""]


@pytest.mark.parametrize(
    ("state", "told", "has_script", "wanted"),
    [
        ("running", "Up 2 seconds", True, ProcessStatus("running")),
        ("running", "Up 2 seconds", False, ProcessStatus("absent")),
        ("created", "Created", True, ProcessStatus("absent")),
        ("paused", "Up 2 seconds (Paused)", True, ProcessStatus("frozen")),
        ("exited", "Exited (0) 3 minutes ago", True, ProcessStatus("exited", 0)),
        ("exited", "Exited (137) 3 minutes ago", True, ProcessStatus("exited", -9)),
        ("exited", "Exited (255) 3 minutes ago", True, ProcessStatus("exited", 255)),
        ("exited", "Exited (200) 3 minutes ago", True, ProcessStatus("exited", 200)),
        ("exited", "Exited (1) 3 minutes ago", False, ProcessStatus("absent")),
        ("dead", "Dead", True, ProcessStatus("exited")),
    ],
)
def test_a_status_is_read_from_what_the_engine_lists(
    state: str, told: str, has_script: bool, wanted: ProcessStatus
) -> None:
    assert made.status(state, told, has_script=has_script) == wanted
