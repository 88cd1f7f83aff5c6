"""Runs cases with a deadline, and compares every display with what has happened."""

import argparse
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from tests.virtual.cases import Case, with_drawn_mode, with_holds
from tests.virtual.deadline_cases import draw_deadline_case
from tests.virtual.displays import RecordedRun
from tests.virtual.fault_cases import draw_case, with_new_key
from tests.virtual.runner import open_runner
from tests.virtual.scene_cases import SCENES

CODEC_KEYS = ("chunk.delta", "chunk.topk_share", "chunk.progressive_share")
MODES = (
    {"federate.mode": "swarm", "topology.type": "ring", "bittorrent.fill": "renormalise"},
    {"federate.mode": "reduce", "topology.type": "full"},
)


def with_exact_marks(case: Case) -> Case:
    """Return a case without a codec, which would blur the ledger's marks."""
    settings = {key: value for key, value in case.settings.items() if key not in CODEC_KEYS}
    return replace(case, settings=settings | {"chunk.compression": "none"})


def draw_account_case(seed: int) -> Case:
    """Draw slow links for half of the seeds, and faults for the others. Odd seeds have leads."""
    if seed % 4 < 2:
        return with_drawn_mode(with_holds(draw_deadline_case(seed)))
    case = with_new_key(with_holds(draw_case(seed)))
    settings = case.settings | {"bittorrent.timeout": 5}
    if not settings.keys() & {"federate.secure_sums", "topology.group_size"}:
        settings |= MODES[seed % 2]
    return replace(case, settings=settings, rounds=case.rounds + 2, program="rounds")


@contextmanager
def open_recorder(folder: Path) -> Iterator[Callable[[Case], RecordedRun]]:
    """Yield a function that runs a case, and replaces the folder's content with its logs."""
    with open_runner("tests.virtual.truth", str(folder)) as run:

        def record(case: Case) -> RecordedRun:
            shutil.rmtree(folder, ignore_errors=True)
            run(with_exact_marks(case))
            return RecordedRun(folder)

        yield record


def main() -> int:
    """Check a range of seeds; return 1 if a display was wrong."""
    parser = argparse.ArgumentParser(prog="python -m tests.virtual.accounts", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seeds", type=int, default=1, help="how many to run (default: 1)")
    parser.add_argument("--scenes", action="store_true", help="run the scenes, not drawn cases")
    parser.add_argument("--keep", type=Path, help="copy the logs of each seed into this folder")
    options = parser.parse_args()
    cases: dict[str, Case] = {}
    for seed in range(options.seed, options.seed + options.seeds):
        if options.scenes:
            cases |= {f"{seed}, {name}": replace(each, seed=seed) for name, each in SCENES.items()}
        else:
            cases[str(seed)] = draw_account_case(seed)
    seen: Counter[str] = Counter()
    checked: Counter[str] = Counter()
    has_failed = False
    with tempfile.TemporaryDirectory() as folder, open_recorder(Path(folder, "logs")) as record:
        for name, case in cases.items():
            run = record(case)
            if options.keep:
                shutil.copytree(Path(folder, "logs"), options.keep / name, dirs_exist_ok=True)
            problems = run.problems()
            seen.update({outcome.value: count for outcome, count in run.seen.items()})
            checked += run.checked
            verdict = "FAILED" if problems else "passed"
            print(f"seed {name}: {verdict}", *problems, sep="\n  ", flush=True)
            has_failed |= bool(problems)
    print("Outcomes:", ", ".join(f"{count} {name}" for name, count in seen.most_common()))
    print("Compared:", ", ".join(f"{count} {name}" for name, count in checked.items()))
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
