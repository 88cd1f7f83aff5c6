"""How each kind of loop ends if its only partner stays away, and how it resumes."""

import copy
import re
import shlex
import threading
from contextlib import closing, suppress
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

from p2pfl_torrent import PeerStoppedError, Scaffold, attach
from p2pfl_torrent.cli import main
from p2pfl_torrent.peer.member import services
from p2pfl_torrent.peer.outputs import error_output
from tests.integrations.test_delivered_model import recorded_warnings
from tests.integrations.test_site import QUIET, Counter
from tests.integrations.test_too_few import KEYS, at_once, loop, strand_at_once, wait_for_leaver
from tests.integrations.unlike_sites import network, samples
from tests.peer.consortium import config_of, init
from tests.peer.swarms import TEST_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    init("a", "b")


def attached(model, **options):
    return attach(model, config=config_of("a", KEYS), num_samples=1, **QUIET, **options)


def left_alone(model, *, is_for_good=False, **options):
    """Return a site whose partner has left in round 2 of 3. The first average is 2."""
    in_round = threading.Barrier(2, timeout=TEST_TIMEOUT)

    def stays():
        site = attached(model, **options)
        events = site.peer.events()
        model.learn()
        site.step()
        in_round.wait()
        wait_for_leaver(events)
        model.learn()
        return site

    def leaves(round, events):
        if round == 2:
            in_round.wait()
            if not is_for_good:
                raise SystemExit
        return round == 2

    return at_once(stays, lambda: loop("b", stops=leaves))[0]


def test_a_loop_that_can_resume_gets_its_true_step_and_then_an_error(monkeypatch):
    strand_at_once(monkeypatch)
    site = left_alone(model := Counter(), steps_done=0)
    assert (site.step(), site.is_finished, model.value) == (2, False, 2)
    model.learn()
    with pytest.raises(PeerStoppedError, match=r"after step 2 of 3.* start all sites") as raised:
        site.step()
    assert (site.steps_done, model.value) == (2, 2)
    assert main(shlex.split(re.search("`p2pfl-torrent (.*)`", str(raised.value))[1])) == 0
    assert load_file("model.safetensors")["weight"] == 2


@pytest.mark.first_level
@pytest.mark.parametrize("cause", ["left for good", "go-on"])
def test_a_loop_that_is_left_on_purpose_runs_to_its_end_with_the_last_average(cause, monkeypatch):
    monkeypatch.setattr(services, "INTERVAL", 0.1)
    site = left_alone(model := Counter(), is_for_good=cause == "left for good", steps_done=0)
    if cause == "go-on":
        Path("state-a/go-on").touch()
    else:
        strand_at_once(monkeypatch)
    assert (site.step(), site.is_finished) == (3, True)
    model.learn()
    site.step()
    assert model.value == 2


@pytest.mark.first_level
@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_a_stranded_loop_ends_with_one_error_and_a_restart_finishes(has_checkpoints, monkeypatch):
    with monkeypatch.context() as patch:
        strand_at_once(patch)
        site = left_alone(model := Counter(), **{"steps_done": 0} if has_checkpoints else {})
        with pytest.raises(PeerStoppedError, match="start all sites again"), site:
            site.step()  # a loop with checkpoints gets the error when it closes the site
    assert model.value == 2
    assert at_once(lambda: loop("a"), lambda: loop("b")) == [6, 6]


def test_a_checkpoint_that_is_ahead_gets_advice_and_the_others_wait(monkeypatch):
    with monkeypatch.context() as patch:
        strand_at_once(patch)
        with pytest.raises(PeerStoppedError):
            left_alone(Counter()).step()

    def restarts():
        attached(Counter(), steps_done=3).close()
        farewells.extend(error_output._farewell)
        return loop("a")

    farewells = []
    with recorded_warnings() as messages:
        assert at_once(restarts, lambda: loop("b")) == [6, 6]
    assert any(re.search("counts 3 of 3 steps.* step 1 or earlier", each) for each in messages)
    assert "the others wait" in farewells[0]


@pytest.mark.first_level
@pytest.mark.parametrize(
    ("damage", "final"),
    [
        pytest.param(lambda path: path.rename(path.with_name("unfinished")), 6, id="old format"),
        pytest.param(lambda path: next(path.glob("*/*.hash")).write_text("?"), 5.5, id="damaged"),
    ],
)
def test_the_stored_training_counts_or_its_loss_is_reported(damage, final, monkeypatch):
    with monkeypatch.context() as patch:
        strand_at_once(patch)
        step = left_alone(model := Counter(), steps_done=0).step()
    damage(Path("state-a/open-round"))

    def resumes():
        site = attached(model, steps_done=step)
        model.learn()
        site.step()
        return model.value

    with recorded_warnings() as messages:
        assert at_once(resumes, lambda: loop("b")) == [final] * 2
    assert any("lacks the training" in each for each in messages) == (final < 6)


def train_both(keys, checkpoints, *, fails_in=None):
    """Train three rounds with a scheduler, from and to checkpoints. Return site a's weights."""
    in_round = threading.Barrier(2, timeout=TEST_TIMEOUT)

    def program(number, name):
        config = config_of(name, KEYS | keys | {"chunk.compression": "none"})
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), 0.3)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
        parts = (model, optimizer, scheduler)
        done, states = checkpoints.get(name, (0, ()))
        for part, state in zip(parts, states, strict=False):
            part.load_state_dict(state)
        options = {"steps_done": done, "optimizer": optimizer, **QUIET}
        if config.federate.aggregator == "scaffold":
            options["controls"] = Scaffold(model, optimizer)
        site = attach(model, config=config, num_samples=1, **options)
        events = site.peer.events()
        x, y = samples(number)
        with suppress(SystemExit, PeerStoppedError), closing(site):
            for round in range(done + 1, 4):
                if round == fails_in:
                    in_round.wait()
                    if name == "b":
                        raise SystemExit
                    wait_for_leaver(events)
                for _ in range(3):
                    optimizer.zero_grad()
                    cross_entropy(model(x), y).backward()
                    optimizer.step()
                scheduler.step()
                site.step()
                checkpoints[name] = round, copy.deepcopy([part.state_dict() for part in parts])
        return model.state_dict()

    return at_once(lambda: program(0, "a"), lambda: program(1, "b"))[0]


@pytest.mark.first_level
@pytest.mark.parametrize(
    "keys",
    [
        {"federate.drift_correction": "on", "chunk.norm_policy": "restate"},
        {"federate.aggregator": "scaffold"},
    ],
    ids=["corrections", "scaffold"],
)
def test_the_model_is_the_undisturbed_one_bit_for_bit(keys, monkeypatch):
    undisturbed = train_both(keys, {})
    Path("again").mkdir()
    monkeypatch.chdir("again")
    init("a", "b")
    strand_at_once(monkeypatch)
    checkpoints = {}
    train_both(keys, checkpoints, fails_in=2)
    assert [checkpoints[name][0] for name in "ab"] == [2, 1]
    torch.testing.assert_close(train_both(keys, checkpoints), undisturbed, atol=0, rtol=0)


def test_a_loop_that_is_stranded_in_its_last_step_gets_the_error_at_once(monkeypatch):
    strand_at_once(monkeypatch)
    monkeypatch.setitem(KEYS, "federate.total_round_num", 2)
    site = left_alone(Counter(), steps_done=0)
    with pytest.raises(PeerStoppedError, match="after step 2 of 2"):
        site.step()
    assert at_once(lambda: loop("a", steps_done=1), lambda: loop("b")) == [4, 4]
