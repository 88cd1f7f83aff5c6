"""Measures a fleet's links before they are used, and compares them with the plan."""

import math
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rich.table import Table

from p2pfl_torrent.runlog.view.terminal_tables import FittedTable
from testnet.backends import PROBE, Backend, ProcessSpec
from testnet.network import probe
from testnet.network.command import printed_object
from testnet.plans.plan import LinkShape, PeerPlan, Plan
from testnet.testnet_errors import TestnetError

MODULE = "testnet.network.probe"
TOLERANCE = 0.1  # of a rate or a round trip
SLACK = 0.003  # seconds by which a round trip may differ, since timers are imprecise
SIGMAS_CHANCE = 0.0027  # probability of a deviation of more than three sigmas
MAX_MEASURABLE_RATE = 200e6  # bit/s: a Python process cannot send faster
MAX_TOTAL_RATE = 110e6  # bit/s that are measured at the same time, for machines with few cores
ECHOES_TOGETHER = 12
ECHO_SECONDS = 6.0
MOST_ECHOES = 500  # per second
ECHO_SHARE = 0.25  # of a link's rate for echoes, so that they do not wait in its queue
PATIENCE = 1.5  # seconds to wait for the last echo, in addition to its round trip
FLOOD_SECONDS = 1.0, 3.0  # the shortest and longest time to measure a rate
FLOOD_BITS = 4e6  # to send for that, within these times
MOST_PEERS = 20  # whose links are measured; in a larger fleet some of each device
COMMAND_SECONDS = 120.0
READY_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class LinkMeasurement:
    """A link as planned and as measured.

    Attributes:
        wanted: the planned link, without what this machine cannot shape.
        up, down: bit/s on the wire; None if not measured, see ``unverified``.
        round_trip: median in seconds between the device and a node without limits; None if no echo
            returned.
        sent: number of small datagrams from which round trip and loss were measured.
        lost_up, lost_down: lost on the way up, and on the way back.
        wrong: a sentence on each difference from the plan.
        unverified: rates that this machine is too slow to measure.
    """

    place: str
    device: str
    wanted: LinkShape
    up: float | None
    down: float | None
    round_trip: float | None
    sent: int
    lost_up: int
    lost_down: int
    wrong: tuple[str, ...] = ()
    unverified: tuple[str, ...] = ()


def measure(
    backend: Backend,
    tolerance: float = TOLERANCE,
    on_step: Callable[[str], None] = lambda _: None,
) -> tuple[LinkMeasurement, ...]:
    """Measure the links of the ``peers_to_measure``, in a fleet that was built and is still idle.

    A link that differs from the plan is measured once more, alone, since the machine may have been
    busy.

    Args:
        tolerance: share by which rates and round trips may differ.
        on_step: gets a line of text before each step.

    Raises:
        BackendError: the system refused.
        TestnetError: the probe does not start.
    """
    peers = peers_to_measure(backend.plan)
    if not peers:
        return ()
    backend.stop([PROBE], 0.0)  # left by an earlier attempt
    try:
        _serve(backend)
        ask = [MODULE, "address", "--to", backend.plan.bootstrap]
        address = backend.run_command(PROBE, ["python", "-m", *ask], COMMAND_SECONDS).strip()
        found = []
        for figures in _measure_links(backend, address, peers, on_step):
            checked = compare_with_plan(figures, tolerance, len(peers))
            if checked.wrong:
                peer = backend.plan.peer(figures.place)
                on_step(f"{checked.wrong[0]} Measuring it again.")
                [again] = _measure_links(backend, address, [peer], lambda _: None)
                checked = compare_with_plan(again, tolerance, len(peers))
            found.append(checked)
        return tuple(found)
    finally:
        backend.stop([PROBE], 0.0)


def require(figures: Iterable[LinkMeasurement]) -> None:
    """Raise TestnetError if a link differs from the plan."""
    if wrong := [sentence for link in figures for sentence in link.wrong]:
        shown = " ".join(wrong[:5]) + (f" ({len(wrong) - 5} more)" if len(wrong) > 5 else "")
        raise TestnetError(
            f"Links are not as planned: {shown} End other programs that keep this machine busy, "
            "change the fleet's tolerance or network_simulation, or add --skip-link-check."
        )


def peers_to_measure(plan: Plan, most: int = MOST_PEERS) -> list[PeerPlan]:
    """Return the peers whose links are measured: all, or in a large fleet some of each device."""
    if plan.shaping == "none" or len(plan.peers) <= most:
        return [] if plan.shaping == "none" else list(plan.peers)
    kinds: dict[object, list[PeerPlan]] = {}
    for peer in plan.peers:
        kinds.setdefault((peer.device, peer.link), []).append(peer)
    each = max(1, most // len(kinds))
    return [peer for peers in kinds.values() for peer in peers[:each]]


def compare_with_plan(link: LinkMeasurement, tolerance: float, links: int = 1) -> LinkMeasurement:
    """Compare a measured link with the plan, and describe each difference in a sentence.

    Args:
        links: number of links that are checked: among many, one differs strongly by chance.
    """
    wrong = []
    for way, wanted, found in (
        ("up", link.wanted.up, link.up),
        ("down", link.wanted.down, link.down),
    ):
        if wanted and found is not None and abs(found - wanted) > tolerance * wanted:
            wrong.append(
                f"{link.place} has {found / 1e6:.3g} instead of {wanted / 1e6:.3g} Mbit/s {way}."
            )
    trip = 2 * link.wanted.delay
    if link.round_trip is None:
        wrong.append(f"No echo returns to {link.place}.")
    elif abs(link.round_trip - trip) > tolerance * trip + SLACK:
        wrong.append(
            f"{link.place} has a round trip of {link.round_trip * 1e3:.1f} instead of "
            f"{trip * 1e3:.1f} ms."
        )
    arrived = link.sent - link.lost_up
    for way, sent, lost in (("up", link.sent, link.lost_up), ("down", arrived, link.lost_down)):
        if is_improbable(lost, sent, link.wanted.loss, SIGMAS_CHANCE / links):
            wrong.append(
                f"{link.place} loses {lost} of {sent} packets {way} instead of "
                f"{link.wanted.loss:.2%}."
            )
    return replace(link, wrong=tuple(wrong))


def is_improbable(count: int, of: int, share: float, chance: float) -> bool:
    """Return whether a count is less likely than ``chance``, if each event has this probability."""
    if share in (0.0, 1.0):
        return count != of * share
    below = sum(_binomial(number, of, share) for number in range(count + 1))
    above = 1 - below + _binomial(count, of, share)
    return min(below, above) < chance / 2


def _binomial(count: int, of: int, share: float) -> float:
    ways = math.lgamma(of + 1) - math.lgamma(count + 1) - math.lgamma(of - count + 1)
    return math.exp(ways + count * math.log(share) + (of - count) * math.log1p(-share))


def _serve(backend: Backend) -> None:
    log = backend.run_dir / PROBE / "log"
    log.parent.mkdir(parents=True, exist_ok=True)
    before = log.stat().st_size if log.exists() else 0
    backend.start(PROBE, ProcessSpec(MODULE, ("serve",), {}, log))
    end = time.monotonic() + READY_SECONDS
    while probe.READY not in _read_from(log, before):
        if time.monotonic() > end:
            raise TestnetError(f"The probe for measuring links does not start: see {log}.")
        time.sleep(0.02)


def _read_from(log: Path, start: int) -> str:
    with log.open("rb") as file:
        file.seek(start)
        return file.read().decode(errors="replace")


def _measure_links(
    backend: Backend, address: str, peers: Sequence[PeerPlan], on_step: Callable[[str], None]
) -> list[LinkMeasurement]:
    with ThreadPoolExecutor(ECHOES_TOGETHER) as pool:
        on_step("round trips and losses")
        echoes = list(pool.map(lambda peer: _echo(backend, address, peer), peers))
        found: dict[str, dict[str, Any]] = {}
        for group in groups(peers):
            on_step(f"rates, {len(found)} of {len(peers)} links done")
            of_group = pool.map(lambda peer: _rates(backend, address, peer), group)
            found.update(zip((peer.name for peer in group), of_group, strict=True))
    return [
        _figures(backend.plan, peer, echo, found[peer.name])
        for peer, echo in zip(peers, echoes, strict=True)
    ]


def groups(peers: Iterable[PeerPlan]) -> list[list[PeerPlan]]:
    """Group the peers whose rates are measured at the same time, slow ones first."""
    found: list[list[PeerPlan]] = []
    room = 0.0
    for peer in sorted(peers, key=_load):
        if not found or _load(peer) > room:
            found.append([])
            room = MAX_TOTAL_RATE
        found[-1].append(peer)
        room -= _load(peer)
    return found


def _load(peer: PeerPlan) -> float:
    rates = (
        rate for rate in (peer.link.up, peer.link.down) if rate and rate <= MAX_MEASURABLE_RATE
    )
    return max(rates, default=0.0)


def _figures(
    plan: Plan, peer: PeerPlan, echo: dict[str, Any], rates: dict[str, Any]
) -> LinkMeasurement:
    unverified = [
        f"{way} {rate / 1e6:.4g} Mbit/s"
        for way, rate in (("up", peer.link.up), ("down", peer.link.down))
        if rate and rate > MAX_MEASURABLE_RATE
    ]
    return LinkMeasurement(
        place=peer.name,
        device=peer.device,
        wanted=wanted(plan, peer.link),
        up=rates["up"],
        down=rates["down"],
        round_trip=echo["round_trip"],
        sent=echo["sent"],
        lost_up=echo["sent"] - echo["arrived"],
        lost_down=echo["arrived"] - echo["returned"],
        unverified=tuple(unverified),
    )


def wanted(plan: Plan, link: LinkShape) -> LinkShape:
    """Return the planned link, without delay and loss if only rates can be shaped."""
    return replace(link, delay=0.0, loss=0.0) if plan.shaping == "rates" else link


def _echo(backend: Backend, address: str, peer: PeerPlan) -> dict[str, Any]:
    slowest = min(rate for rate in (peer.link.up, peer.link.down, math.inf) if rate)
    size = (probe.ECHO_SIZE + probe.OVERHEAD) * 8
    pace = min(MOST_ECHOES, ECHO_SHARE * slowest / size)
    arguments = {
        "count": round(ECHO_SECONDS * pace),
        "pause": 1 / pace,
        "patience": 2 * peer.link.delay + PATIENCE,
    }
    words = [word for name, value in arguments.items() for word in (f"--{name}", str(value))]
    return _probe(backend, peer, ["echo", "--to", address, *words])


def _rates(backend: Backend, address: str, peer: PeerPlan) -> dict[str, Any]:
    words: list[str] = []
    for way, rate in (("up", peer.link.up), ("down", peer.link.down)):
        if rate and rate <= MAX_MEASURABLE_RATE:
            least, most = FLOOD_SECONDS
            words += [f"--{way}", str(rate), str(min(most, max(least, FLOOD_BITS / rate)))]
    if not words:
        return {"up": None, "down": None}
    return _probe(backend, peer, ["rates", "--to", address, *words])


def _probe(backend: Backend, peer: PeerPlan, words: Sequence[str]) -> dict[str, Any]:
    said = backend.run_command(peer.name, ["python", "-m", MODULE, *words], COMMAND_SECONDS)
    return printed_object(said)


def of_all(measured: int, links: int) -> str:
    """Return how many links were measured, and of how many in a large fleet."""
    return f"{links} links" if measured == links else f"{measured} of {links} links"


def table(figures: Sequence[LinkMeasurement], links: int) -> Table:
    """Return a table with one line per link; each cell is "measured / wanted".

    Args:
        links: number of links in the fleet.
    """
    shown = FittedTable(
        ["device", "loss down %"], f"{of_all(len(figures), links)}: measured / wanted"
    )
    shown.add_column("peer")
    shown.add_column("device")
    for name in ("up Mbit/s", "down Mbit/s", "round trip ms", "loss up %", "loss down %"):
        shown.add_column(name, justify="right")
    shown.add_column("")
    for link in figures:
        trip, arrived = link.round_trip, link.sent - link.lost_up
        shown.add_row(
            link.place,
            link.device,
            _pair(link.up, link.wanted.up, 1e-6),
            _pair(link.down, link.wanted.down, 1e-6),
            _pair(trip, 2 * link.wanted.delay, 1e3),
            _pair(link.lost_up / link.sent if link.sent else None, link.wanted.loss, 100),
            _pair(link.lost_down / arrived if arrived else None, link.wanted.loss, 100),
            "differs" if link.wrong else "unverified" if link.unverified else "ok",
        )
    return shown


def _pair(found: float | None, wanted: float | None, scale: float) -> str:
    if wanted is None:
        return "unlimited"
    measured = "-" if found is None else f"{found * scale:.3g}"
    return f"{measured} / {wanted * scale:.4g}"
