"""Run every decoder on millions of inputs (see docs/contributing/testing.md).

    python -m tests.fuzz [--runs N] [--keep] [--json FILE] [NAME ...]

This needs atheris (extra ``fuzz``). A decoder fails if it crashes, takes 10 s for an input, or uses
2 GiB of memory. Its error is then printed, with the folder that contains the input.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.fuzz.decoders import CORPUS, DECODERS, inputs

LIMITS = ("-timeout=10", "-rss_limit_mb=2048", "-max_len=4096")
DONE = re.compile(r"Done (\d+) runs")
MAX_KEPT = 8  # inputs per decoder that ``--keep`` adds


def fuzz(name: str, runs: int, folder: Path) -> tuple[int, float, str]:
    """Fuzzes one decoder. Returns the number of inputs, the seconds, and the error or ""."""
    corpus = folder / name
    corpus.mkdir()
    for number, data in enumerate(inputs(name)):
        (corpus / f"seed-{number}").write_bytes(data)
    options = [
        *LIMITS,
        f"-runs={runs}",
        "-print_final_stats=0",
        f"-artifact_prefix={folder}/{name}-",
    ]
    began = time.monotonic()
    child = subprocess.run(
        [sys.executable, "-m", "tests.fuzz.one", name, *options, str(corpus)],
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    seconds = time.monotonic() - began
    done = DONE.search(child.stderr)
    error = "" if done and not child.returncode else child.stderr[-4000:]
    return int(done[1]) if done else 0, seconds, error


def keep(name: str, folder: Path) -> None:
    """Copies some of the inputs that reached new branches into the repository."""
    found = (path for path in (folder / name).iterdir() if not path.name.startswith("seed-"))
    by_size = sorted(found, key=lambda path: (path.stat().st_size, path.name))
    (CORPUS / name).mkdir(parents=True, exist_ok=True)
    for path in by_size[:: max(1, len(by_size) // MAX_KEPT)][:MAX_KEPT]:
        (CORPUS / name / path.name[:16]).write_bytes(path.read_bytes())


def main() -> int:
    """Returns exit code 1 if a decoder failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a decoder (all)")
    parser.add_argument("--runs", type=int, default=100_000, help="inputs for each (100000)")
    parser.add_argument("--keep", action="store_true", help="add to tests/fuzz/corpus")
    parser.add_argument("--json", type=Path, help="write the figures there")
    arguments = parser.parse_args()
    unknown = set(arguments.names) - DECODERS.keys()
    if unknown:
        parser.error(f"no such decoder: {', '.join(unknown)}; there are {', '.join(DECODERS)}")
    folder = Path(tempfile.mkdtemp(prefix="fuzz-"))
    figures, failed = {}, False
    for name in arguments.names or DECODERS:
        runs, seconds, error = fuzz(name, arguments.runs, folder)
        figures[name] = {"runs": runs, "seconds": round(seconds, 1), "crashed": bool(error)}
        print(f"{name:45} {runs:>12,} {seconds:8.1f} s  {'FAILED' if error else 'ok'}", flush=True)
        if error:
            failed = True
            print(f"{error}\nThe input is in {folder}")
        elif arguments.keep:
            keep(name, folder)
        if arguments.json:
            arguments.json.write_text(json.dumps(figures, indent=1) + "\n", encoding="utf-8")
    total = sum(int(figure["runs"]) for figure in figures.values())
    print(f"{total:,} inputs over {len(figures)} decoders")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
