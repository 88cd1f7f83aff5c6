"""Lists what a run leaves on a machine, besides its directory."""

import shutil
import subprocess
from pathlib import Path

from testnet.processes import process_tags

RULES = (("iptables-save",), ("nft", "list", "ruleset"))
CGROUPS = Path("/sys/fs/cgroup")


def traces(run: str, run_dir: Path) -> set[str]:
    """List everything of a run outside its directory, which must be nothing after its removal.

    What other runs have, which may come and go meanwhile, is not in it; it goes by the run's name.
    """
    found = {f"process {each.pid} of {each.node}" for each in process_tags.find_processes(run)}
    found |= {f"process {pid} with it on its command line" for pid in _commands(str(run_dir))}
    found |= {line for line in Path("/proc/self/mountinfo").read_text().splitlines()
              if str(run_dir) in line}  # fmt: skip
    found |= {str(path) for path in CGROUPS.glob(f"**/*{run}*")}
    found |= {line for line in _lines("ip", "netns", "list") if run in line}
    for command in RULES:
        found |= {line for line in _lines(*command) if run in line}
    for folder in ("/tmp", "/run", "/run/netns", "/var/run"):
        found |= {str(path) for path in Path(folder).glob(f"*{run}*") if path != run_dir}
    return found


def _lines(*command: str) -> list[str]:
    if shutil.which(command[0]) is None:
        return []
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return done.stdout.splitlines()


def _commands(text: str) -> list[str]:
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = path.read_bytes()
        except OSError:
            continue
        if text.encode() in words:
            found.append(path.parent.name)
    return found
