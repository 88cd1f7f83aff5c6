"""The benchmark ``whole_run`` divides Flower's rounds rightly, and leaves no process behind."""

import sys

import pytest

from benchmarks.harness import flower_deployment
from benchmarks.harness.child_process import ProcessFailed
from benchmarks.harness.flower_deployment import SETTINGS, STAGES, AppCall, FlowerRound
from benchmarks.harness.link_namespaces import LinkRates, NetworkNamespace
from benchmarks.harness.timed_sites import Workload
from benchmarks.speed import whole_run
from testnet.processes import process_tags

LINES = (
    "INFO :      Receiving: train message (ID: 788b)",
    "INFO :      Received successfully",
    "INFO :      Sending: train message (ID: 6149)",
    "INFO :      Sent successfully",
)
"""What a SuperNode of Flower 1.47 prints in a round."""

FAILING_SUPERLINK = f"""#!{sys.executable}
import os, subprocess, sys
subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"], start_new_session=True)
sys.exit(f"telemetry {{os.environ['FLWR_TELEMETRY_ENABLED']}}, proxy {{os.getenv('HTTP_PROXY')}}")
"""


def log_of(*rounds):
    return [each for times in rounds for each in zip(times, LINES, strict=True)]


def a_round(*seconds):
    return FlowerRound(dict(zip(STAGES, seconds, strict=True)), app_cpu_seconds=2.0)


def test_a_round_is_divided_at_the_site_whose_reply_arrives_last():
    logs = [log_of((1, 3, 10, 15), (22, 23, 25, 26)), log_of((2, 4, 11, 12), (24, 25, 28, 29))]
    calls = [[AppCall(1, 9, 1.0), AppCall(0, 6, 2.0)], [AppCall(0, 24, 1.0), AppCall(1, 27, 2.0)]]

    rounds = flower_deployment.split_rounds([0, 21, 30], calls, logs)

    assert rounds == [a_round(1, 2, 3, 4, 5, 6), a_round(3, 1, 2, 1, 1, 1)]
    assert [each.seconds for each in rounds] == [21, 9]


def test_the_stages_add_up_to_the_mean_round():
    runs = [[a_round(1, 2, 3, 4, 5, 6), a_round(3, 1, 2, 1, 1, 1)], [a_round(2, 0, 1, 1, 1, 1)]]

    (row,) = whole_run.stage_rows({"Flower": runs})

    assert sum(row[stage] for stage in STAGES) == pytest.approx((21 + 9 + 6) / 3)
    assert whole_run.summarize_flower(runs) == {"seconds": 18, "round": 9, "last_round": 7.5}


@pytest.mark.skipif(sys.platform != "linux", reason="finds processes in /proc")
def test_a_failed_superlink_is_reported_and_its_children_end(tmp_path, monkeypatch):
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:1")
    program = tmp_path / "flower-superlink"
    program.write_text(FAILING_SUPERLINK)
    program.chmod(0o755)
    here = NetworkNamespace("here", "127.0.0.1", LinkRates())

    with pytest.raises(ProcessFailed, match=r"SuperLink failed.*\ntelemetry 0, proxy None"):
        flower_deployment.time_flower(
            tmp_path / "python", SETTINGS["default"], Workload(0.1, 1, "same"), [here]
        )

    assert not process_tags.find_processes(flower_deployment.run_tag())
