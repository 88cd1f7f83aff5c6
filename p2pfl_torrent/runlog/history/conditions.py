"""Describes the conditions of a run: what a testnet has done to it, and what its logs lack."""

from collections import Counter
from collections.abc import Iterator

from p2pfl_torrent.runlog.history.fleet import SERVER
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.wording import counted, duration, named

MAX_LISTED = 10  # notes or faults in one sentence


def describe_simulation(run: RunHistory) -> Iterator[str]:
    """Say which of the times and scores are simulated."""
    yield from filter(None, [run.simulated_time])
    if run.training == SERVER:
        yield (
            "This swarm has supplied the scores and training times for --server, on links "
            "without limits. The server's own times and bytes are in the report on the sweep."
        )


def describe_limits(run: RunHistory) -> Iterator[str]:
    """Say where the testnet could not do what the fleet asks for."""
    if notes := [event.text for event in run.fleet_events if event.what == "limits"]:
        yield f"The testnet differed from its fleet. {' '.join(notes[:MAX_LISTED])}"


def describe_faults(run: RunHistory) -> Iterator[str]:
    """List the faults that the testnet has injected."""
    texts = []
    for fault in run.faults:
        seconds = (fault.ended or fault.began) - fault.began
        how_long = f" for {duration(seconds)}" if seconds >= 1 else ""
        texts.append(f"{named(fault.peers)} ({fault}{how_long})")
    if len(texts) > MAX_LISTED:
        kinds = Counter(map(str, run.faults))
        texts = [f"{kind} ({counted(number, 'time')})" for kind, number in kinds.most_common()]
    if texts:
        yield f"Faults: {', '.join(texts)}."


def describe_log_gaps(run: RunHistory) -> Iterator[str]:
    """Say how much the logs lack."""
    if unreadable := run.unreadable_lines:
        yield f"Skipped {counted(unreadable, 'line')} of the logs that could not be read."
    if missed := sum(peer.traffic.total.missed for peer in run.peers.values()):
        yield f"{counted(missed, 'event')} could not be logged."
