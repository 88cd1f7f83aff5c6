"""Draws runs with one to three faults, such as kills and outages."""

import random
from dataclasses import replace
from typing import Any

from tests.virtual.cases import (
    FOR_GOOD,
    LONG_ROUND,
    PATIENCE,
    SHORT_PATIENCE,
    Case,
    Fault,
    draw_spread,
)


def draw_case(seed: int) -> Case:
    """Draw a case; most are small and have no deadline."""
    rng = random.Random(seed)
    count, rounds = rng.choice([2, 2, 2, 3, 3, 3, 3, 4]), rng.choice([2, 2, 3])
    slowest = draw_spread(rng, 2, 15)
    trainings = tuple(draw_spread(rng, slowest / 5, slowest) for _ in range(count))
    settings = _draw_features(rng, count)
    uses_init = rng.random() < 0.6 or "federate.secure_sums" in settings
    if rng.random() < 0.15:
        settings |= {"federate.train_timeout": 2 * slowest, "bittorrent.timeout": 30}
    elif rng.random() < 0.1:
        settings[PATIENCE] = 0
    elif not uses_init and rng.random() < 0.6:
        settings[PATIENCE] = 600
    elif not uses_init and rng.random() < 0.5:
        trainings = (*trainings[1:], LONG_ROUND + 15)
    faults = [_draw_fault(rng, trainings, rounds) for _ in range(rng.choice([1, 1, 2, 3]))]
    if sum(fault.kind == "lost weights" for fault in faults) > 1:  # somebody must keep them
        faults = faults[:1]
    hidden = rng.sample(range(count), rng.randint(1, count)) if rng.random() < 0.25 else []
    case = Case(
        trainings,
        rounds,
        tuple(faults),
        uses_init,
        settings,
        hidden=tuple(sorted(hidden)),
        calls_sum=rng.random() < 0.2,
        values=rng.choice([512, 512, 4096]),
        longest_job=rng.choice([0.003, 0.2]),
        seed=seed,
        program=rng.choice(["rounds", "attach", "trainer"]),
    )
    if "federate.overlap" not in settings and rng.random() < 0.25:
        settings["federate.aggregator"] = "nesterov"
    settings["federate.drift_correction"] = rng.choice(["auto", "off"])
    with_absence = _draw_absence(rng, case)
    needs_all = (count == 2 or (count == 3 and case.is_secure)) and case.is_patient
    return _draw_stranding(rng, case) if needs_all and rng.random() < 0.3 else with_absence


def with_new_key(case: Case) -> Case:
    """In some open swarms, add a quick restart without a state directory to the faults."""
    rng = random.Random(f"new key {case.seed}")
    loses_weights = any(fault.kind == "lost weights" for fault in case.faults)
    if case.uses_init or rng.random() >= 0.3 or loses_weights:  # somebody must keep the weights
        return case
    drawn = _draw_fault(rng, case.trainings, case.rounds)
    fault = replace(
        drawn,
        kind=rng.choice(["interrupt", "interrupt", "kill"]),
        site=max(1, drawn.site),  # the others join through the first site's key
        seconds=draw_spread(rng, 0.5, 10),
        has_new_key=True,
    )
    # With two further rounds, the run is seldom over when the site is back.
    return replace(case, faults=(*case.faults, fault), rounds=max(case.rounds, fault.round + 2))


def with_distant_relay(case: Case) -> Case:
    """Hide all sites, move their relay far away, and give them a model for further connections."""
    delay = random.Random(f"relay {case.seed}").uniform(0.02, 0.07)
    hidden = tuple(range(len(case.trainings)))
    # On such links `auto` may choose layers, whose rounding would blur the shares.
    settings = case.settings | {"chunk.compression": "none"}
    return replace(
        case, hidden=hidden, node_delay=delay, values=1 << 18, rate=4e5, settings=settings
    )


def _draw_stranding(rng: random.Random, case: Case) -> Case:
    """Keep a site that the others need away for longer than they wait."""
    return replace(
        case,
        faults=(replace(case.faults[0], seconds=draw_spread(rng, 60, 120)),),
        uses_init=True,  # an open swarm waits for newcomers instead
        settings=case.settings | SHORT_PATIENCE,
        program=rng.choice(["attach", "own count", "trainer"]),
    )


def _draw_absence(rng: random.Random, case: Case) -> Case:
    """In some cases, make the last fault a long one, or let its site leave for good."""
    *faults, last = case.faults
    chance = rng.random()
    go_on_after = None
    if chance < 0.15:
        last = replace(last, seconds=draw_spread(rng, 130, 900))
        go_on_after = rng.choice([None, None, 100])
    elif chance < 0.35:
        last = replace(last, kind=rng.choice(FOR_GOOD), seconds=0)
        if last.kind == "early end":
            last = replace(last, phase="training", delay=0)
        faults = [fault for fault in faults if fault.kind != "lost weights"]
        # A day of real peers would take minutes, so somebody ends such a wait.
        go_on_after = rng.choice([20, 100] if case.uses_init else [20, None])
    return replace(case, faults=(*faults, last), go_on_after=go_on_after)


def _draw_features(rng: random.Random, count: int) -> dict[str, Any]:
    choices: list[dict[str, Any]] = [
        {},
        {},
        {"federate.mode": "swarm"},
        {"federate.mode": "reduce", "topology.type": "full"},
        {"federate.overlap": True},
    ]
    if count >= 3:
        choices += [{"federate.secure_sums": True}] * 2 + [{"federate.sample": count - 1}]
    if count >= 4:
        choices += [{"topology.group_size": 2}] * 3
    return rng.choice(choices)


def _draw_fault(rng: random.Random, trainings: tuple[float, ...], rounds: int) -> Fault:
    kinds = ["outage", "kill"] * 3 + ["freeze", "power cut", "lost weights", "interrupt", "error"]
    kind, site = rng.choice(kinds), rng.randrange(len(trainings))
    phase = "training" if kind == "error" else rng.choice(["training", "waiting", "transfer"])
    longest = {"training": trainings[site], "waiting": max(trainings) - trainings[site]}
    delay = round(rng.uniform(0, longest.get(phase) or 0.3), 3)
    return Fault(kind, site, rng.randint(1, rounds), phase, delay, draw_spread(rng, 2, 90))
