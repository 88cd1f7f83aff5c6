"""Trains a task of three sites with real peers on the fleet ``hospitals``, and kills one once."""

import copy
import json
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

from safetensors.torch import load_file
from torch import nn

from benchmarks.learning.pooled import fleet_site
from benchmarks.learning.pooled.site_tasks import load_task
from benchmarks.learning.pooled.site_training import Method

TESTNET = (sys.executable, "-m", "testnet")
RUN = "pooled-study"


def train_on_fleet(
    name: str, method: Method, seed: int, data: Path
) -> tuple[list[nn.Module], dict[str, Any]]:
    """Return each site's final model, and the run's time and payload."""
    task = load_task(name, data, seed)  # downloads the model, which the peers cannot
    job = {"task": name, "method": asdict(method), "seed": seed, "data": str(data.resolve())}
    models = [copy.deepcopy(task.model) for _ in task.train]
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        (folder / "job.json").write_text(json.dumps(job), "utf-8")
        summary = _run_fleet(folder)
        for number, model in enumerate(models, 1):
            model.load_state_dict(load_file(folder / f"model-{number}.safetensors"))
    rounds = summary["rounds"]
    return models, {
        "seconds": round(summary["seconds"]),
        "bytes": sum(each["bytes_payload"] + each["bytes_duplicate"] for each in rounds),
        "hashes_equal": all(each["hashes_equal"] for each in rounds),
    }


def _run_fleet(folder: Path) -> Any:
    """Run the job in this folder, and return the testnet's summary."""
    summary = folder / "summary.json"
    work = folder / "work"  # empty, because every peer gets a copy
    work.mkdir()
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3]), "HF_HUB_OFFLINE": "1"}
    up = [*TESTNET, "up", "hospitals", fleet_site.__file__, "--name", RUN, "--backend", "netns"]
    up += ["--plain", "--json", str(summary), "--", str(folder), "{part}"]
    restart = [*TESTNET, "fault", "restart", f"peer-{fleet_site.KILLED}", "--run", RUN]
    with subprocess.Popen(up, cwd=work, env=environment, stdout=sys.stderr) as fleet:
        while fleet.poll() is None and not (folder / fleet_site.CHECKPOINT).exists():
            time.sleep(0.1)
        if fleet.poll() is None:
            subprocess.run(restart, env=environment, stdout=sys.stderr, check=True)
    if fleet.returncode:
        raise SystemExit("The fleet has failed, so this run has no result. Its reason is above.")
    return json.loads(summary.read_text("utf-8"))
