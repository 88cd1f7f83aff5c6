"""What a user reads about a slow machine."""

from dataclasses import replace

from p2pfl_torrent import RoundFinished, SlowTraining
from p2pfl_torrent.runlog import RunLogWriter
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.run_reader import load_run
from tests.runlog.page.written_runs import BEGAN, Written, peer_id, write_run


def test_the_key_is_advised_until_the_site_has_short_rounds(tmp_path):
    directory = write_run(tmp_path, Written())

    def findings_after(event):
        with RunLogWriter(directory / "peers/peer-4/run", clock=lambda: BEGAN) as log:
            log.write(event, BEGAN + 40)
        return [each for each in Findings(load_run(directory)).main if "min_work" in each]

    [advice] = findings_after(SlowTraining(peer_id(4), 3, 750, 600))
    assert "waited 10 min for the training of peer-4" in advice

    short = replace(load_run(directory).peers["peer-4"].reports[3], steps_done=11, steps_planned=50)
    assert findings_after(RoundFinished(short)) == [
        "peer-4 ended its training early in round 3, after 11 of 50 steps (federate.min_work)."
    ]
    assert str(short).startswith("round 3  11 of 50 steps")
