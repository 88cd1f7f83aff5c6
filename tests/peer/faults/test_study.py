"""Five sites with secure sums get the figures of their pooled data, also if one is killed."""

from contextlib import ExitStack

import pytest
import torch
import yaml
from sklearn.metrics import roc_auc_score

from tests.forked import Program
from tests.peer.processes import Member
from tests.peer.study_site import SITES, bins_of, records
from tests.peer.swarms import identities


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True], ids=["calm", "killed"])
def test_statistics_and_scores_are_those_of_the_pooled_data(tmp_path, is_killed):
    ids, sites = identities(tmp_path, SITES), []
    with ExitStack() as stack:

        def start(number):
            config = {
                "federate": {"mode": "auto", "secure_sums": True, "client_num": SITES},
                "federate.total_round_num": 2,
                "security": {"admission": "allowlist", "allow": [str(each) for each in ids]},
                "network.bootstrap": [sites[0].wait_for("listening")] if number else [],
                "storage.state_dir": str(tmp_path / str(number + 1)),
            }
            path = tmp_path / f"{number}.yaml"
            path.write_text(yaml.safe_dump(config), encoding="utf-8")
            site = Member(str(number), Program("tests.peer.study_site", path, str(number)))
            stack.callback(site.close)
            return site

        sites.extend(start(number) for number in range(SITES))
        for place, victim in (("before", 2), ("after", 1)):
            for site in sites:
                site.wait_for("sums", place=place)
            if is_killed:
                sites[victim].kill()
            sites[-1].go()
            if is_killed:
                sites[victim] = start(victim)
        found, *others = [site.wait_for("found") for site in sites]

    assert others == [found] * (SITES - 1)
    x, y = map(torch.cat, zip(*map(records, range(SITES)), strict=True))
    mean, deviation = x.mean(0), x.std(0, correction=0)
    assert found["labels"] == y.bincount().tolist()
    assert found["mean"] == pytest.approx(mean.tolist(), rel=1e-12, abs=0)
    assert found["deviation"] == pytest.approx(deviation.tolist(), rel=1e-12, abs=0)
    model = torch.nn.Linear(3, 1, dtype=torch.float64)
    weights = {name: torch.tensor(found[name], dtype=torch.float64) for name in ("weight", "bias")}
    model.load_state_dict(weights)
    auroc = roc_auc_score(y, bins_of(model, (x - mean) / deviation))
    assert found["auroc"] == pytest.approx(auroc, abs=1e-12)
