"""Finds how the finished runs of a sweep differ from those that it would make now."""

from collections.abc import Sequence
from dataclasses import replace
from functools import cache

from p2pfl_torrent.runlog.history.fleet import ALONE, POOLED
from p2pfl_torrent.runlog.run_origin import CHANGING, RunOrigin, describe_mixture, read_origin
from p2pfl_torrent.wording import counted, some_of
from testnet.plans.fleet_keys import peer_ids
from testnet.runs.origin import find_origin, hash_of_path
from testnet.sweeps.trials import Trial


def review(trials: Sequence[Trial]) -> tuple[list[Trial], list[str]]:
    """Return the trials with their ``changed_files``, and sentences on all differences."""
    hash_once = cache(hash_of_path)
    reviewed = []
    origins: list[RunOrigin | None] = []
    for trial in trials:
        changed: list[str] = []
        if trial.has_finished():
            then = read_origin(trial.run.path)
            now = find_origin(trial.job.command, trial.job.plan, trial.job.workload, hash_once)
            changed = _changed_files(then, now) if then else []
            if not changed:
                origins += [then, now]
        reviewed.append(replace(trial, changed_files=changed))
    sentences = [_describe_repeats(reviewed), describe_other_graphs(reviewed)]
    if mixture := " ".join(describe_mixture(origins)):
        sentences.append(
            f"The finished runs are kept, but new ones may differ from them. {mixture} To repeat "
            "all runs, give another --name."
        )
    return reviewed, list(filter(None, sentences))


def _changed_files(then: RunOrigin, now: RunOrigin) -> list[str]:
    """Return the changed inputs. What changes during a run may be its output, and is none."""
    return [
        path
        for path, digest in then.files.items()
        if path in now.files and digest not in (now.files[path], CHANGING)
    ]


def _describe_repeats(trials: Sequence[Trial]) -> str:
    repeated = [trial for trial in trials if trial.changed_files]
    if not repeated:
        return ""
    paths = sorted({path for trial in repeated for path in trial.changed_files})
    return (
        f"The content of {some_of(paths)} has changed, so the sweep repeats "
        f"{counted(len(repeated), 'run')}. The earlier results stay, with a number after the name."
    )


def _had_other_keys(trial: Trial) -> bool:
    plan = trial.job.plan
    if trial.job.training in (ALONE, POOLED) or not trial.has_finished():
        return False
    expected = peer_ids(len(plan.peers), has_virtual_keys=plan.has_virtual_keys)
    return any(peer != expected[number - 1] for number, peer in trial.peer_ids().items())


def describe_other_graphs(trials: Sequence[Trial]) -> str:
    """Return a warning about finished trials whose peers had other keys; "" if there are none."""
    others = [str(place) for place, trial in enumerate(trials, 1) if _had_other_keys(trial)]
    if not others:
        return ""
    runs = f"Run {others[0]}" if len(others) == 1 else f"Runs {some_of(others)}"
    return (
        f"{runs} had other graphs and leads than new runs of the same seed, since the peers had "
        "other keys. To compare all settings on the same graphs, start again with another --name."
    )
