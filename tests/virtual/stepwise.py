"""Lets the sites of any harness train step by step, and end their rounds early."""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import TYPE_CHECKING

import trio

if TYPE_CHECKING:
    from p2pfl_torrent.peer.peer_runner import PeerRunner

MIN_WORK = "federate.min_work"


def add_machine_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--unequal", action="store_true", help="make some sites' machines slow")
    parser.add_argument(
        "--min-work", type=float, default=1, metavar="SHARE", help=f"the same, with {MIN_WORK}"
    )


def with_min_work(case, share: float):
    return replace(case, settings=case.settings | {MIN_WORK: share}) if share < 1 else case


async def take_steps(peer: PeerRunner, seconds: float, steps: int) -> int:
    """Spend a training's seconds, or fewer if the round is due; return the steps that were done."""
    if not peer.member.work.is_on:
        await trio.sleep(seconds)
        return steps
    for done in range(1, steps + 1):
        await trio.sleep(seconds / steps)
        peer.member.work.report(done, steps)
        if peer.member.check_due():
            break
    return done
