"""Records the hashes that every machine must compute: of the start-up check and of whole runs.

Run it after an intended change to a codec or an aggregator, and then ``make test-environments``.
"""

import json
import sys
from importlib import import_module
from pathlib import Path

from p2pfl_torrent.core.round.arithmetic_check import compute_hashes

ROOT = Path(__file__).resolve().parent.parent
MODULE = ROOT / "p2pfl_torrent" / "core" / "round" / "arithmetic_hashes.py"
HEADER = '"""The results of ``arithmetic_check``, written by scripts/record_hashes.py."""\n\n'


def main() -> None:
    """Write both records."""
    lines = "".join(f'    "{part}": "{value}",\n' for part, value in compute_hashes().items())
    MODULE.write_text(f"{HEADER}HASHES = {{\n{lines}}}\n", encoding="utf-8")
    sys.path.insert(0, str(ROOT))
    runs = import_module("tests.system.whole_runs")
    hashes = {name: runs.hash_of_run(name) for name in runs.RUNS}
    runs.RECORD.write_text(json.dumps(hashes, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
