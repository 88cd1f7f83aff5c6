"""A loop with `attach` and `step` saves the swarm's model, however it begins and ends."""

import gc
import weakref
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
import torch
from torch import nn

from p2pfl_torrent import (
    ConfigError,
    P2PFLWarning,
    Peer,
    PeerStoppedError,
    UpdateError,
    attach,
    join,
)
from p2pfl_torrent.core.membership.statements import Farewell
from tests.peer.swarms import TEST_TIMEOUT, forget_sites

QUIET = {"show_progress": False, "on_address": None}
ALONE = {"peers": 1, "bittorrent__enable": False, **QUIET}
undoing_is_expected = pytest.mark.filterwarnings("ignore:The swarm's last round is over")


class Counter(nn.Module):
    """A model whose only weight is the sum of its training."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def learn(self, amount=1):
        self.weight.data += amount

    @property
    def value(self):
        return self.weight.item()


def alone(model=None, **options):
    return attach(model or Counter(), **{"num_samples": 1, **ALONE, **options})


def round_ends(site):
    """Step until the last round is over, and return the step at which each round has ended."""
    ends = []
    while not site.is_finished:
        step = site.step()
        ends += [step] * (len(site.reports) - len(ends))
    return ends


def together(program, count=2, **options):
    """Run ``program(number, model, options)`` at each site, and return the results."""
    forget_sites()
    address = Future()
    options |= {**QUIET, "peers": count, "federate__join_timeout": TEST_TIMEOUT}
    with ThreadPoolExecutor(count) as pool:
        runs = [pool.submit(program, 0, Counter(), options | {"on_address": address.set_result})]
        options["address"] = address.result(TEST_TIMEOUT)
        runs += [pool.submit(program, number, Counter(), options) for number in range(1, count)]
        return [run.result() for run in runs]


@pytest.mark.parametrize(
    ("options", "ends"),
    [
        ({"rounds": 2}, [1, 2]),
        ({"rounds": 2, "steps_per_round": 3}, [3, 6]),
        ({"total_steps": 5}, [2, 5]),
        ({"total_steps": 20}, list(range(2, 21, 2))),
        ({"total_steps": 11, "rounds": 3}, [3, 7, 11]),
        ({"total_steps": 5, "config": {"federate.total_round_num": 2}}, [2, 5]),
        ({"total_steps": 7, "steps_per_round": 3}, [3, 6, 7]),
        ({"total_steps": 2, "steps_per_round": 3}, [2]),
    ],
    ids=str,
)
def test_the_last_round_ends_with_the_last_step(options, ends):
    assert round_ends(alone(**options)) == ends


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"total_steps": 2, "rounds": 3}, "would end in round 2 of the swarm's 3.*pass rounds=2"),
        ({"total_steps": 8, "steps_per_round": 4, "rounds": 3}, "or pass rounds=2"),
        ({"total_steps": 9, "steps_per_round": 4, "rounds": 2}, "would end at step 8 of the"),
        ({"total_steps": 0}, "total_steps is 0"),
        ({"steps_per_round": 2.5}, "steps_per_round is 2.5"),
        ({"num_samples": [1]}, "num_samples is"),
        ({"steps_done": -1}, "steps_done is -1"),
        ({"steps_done": 10}, "count this run's steps from 0"),
        ({"total_step": 3}, "attach takes no total_step=; did you mean total_steps="),
        ({"num_epochs": 3}, "takes no num_epochs=; did you mean epochs="),
        ({"epochs": 3, "total_steps": 2}, "less than a step for each of 3 epochs"),
        ({"lr": 3}, "takes no lr=; help"),
        ({"model": [nn.ReLU()]}, "torch.nn.ModuleList"),
        ({"model": {"a": nn.ReLU()}}, "torch.nn.ModuleDict"),
        ({"rounds": 0}, "rounds= is 0"),
        ({"listen": "here"}, "listen=: "),
        ({"address": "there"}, "the address: "),
        ({"model": "net"}, "give attach a torch.nn.Module"),
    ],
    ids=str,
)
def test_wrong_arguments_are_refused_before_the_training(options, error):
    with pytest.raises(ConfigError, match=error):
        alone(**options)


def test_a_report_has_the_mean_loss_of_its_round():
    site = alone(total_steps=3, steps_per_round=2)
    with pytest.raises(UpdateError, match="a number, a tensor or nothing"):
        site.step({"loss": 1})
    for loss in (1, torch.tensor(2.0, requires_grad=True), None):
        site.step(loss)
    assert [report.metrics for report in site.reports] == [{"loss": 1.5}, {}]


def interrupt(model, **options):
    """Train until step 4 of 9, and leave."""
    site = attach(model, num_samples=1, total_steps=9, **options)
    for _ in range(4):
        model.learn()
        site.step()
    site.close()


@pytest.fixture
def interrupted(tmp_path):
    """The model of an interrupted site, and the options with which it joins again."""
    options = {**ALONE, "rounds": 3, "storage__state_dir": str(tmp_path)}
    with pytest.warns(P2PFLWarning, match="ended after step 4 of 9, in round 2 of 3"):
        interrupt(model := Counter(), **options)
    return model, options


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("steps_done", "value", "begins_after", "ends"),
    [(0, 3, 3, [6, 9]), (3, 3, 3, [6, 9]), (4, 4, 4, [6, 9]), (6, 4, 6, [9])],
    ids=["no checkpoint", "between rounds", "within a round", "before the exchange"],
)
def test_a_restarted_loop_continues_the_swarms_round(
    interrupted, steps_done, value, begins_after, ends
):
    model, options = interrupted
    site = alone(model, total_steps=9, steps_done=steps_done, **options)
    assert (model.value, site.steps_done) == (value, begins_after)
    assert site.is_between_rounds == (begins_after % 3 == 0)
    assert len(site.reports) == (steps_done == 6)  # a round that lacks no step is exchanged at once
    site.reports.clear()
    assert round_ends(site) == ends


def test_a_checkpoint_of_a_later_round_is_replaced_with_a_warning(interrupted):
    model, options = interrupted
    with pytest.warns(P2PFLWarning, match="lacks the training of steps 4 to 7"):
        site = alone(model, total_steps=9, steps_done=7, **options)
    assert (model.value, round_ends(site)) == (3, [8, 9])


@pytest.mark.thorough
def test_an_attached_peer_keeps_only_a_checkpoint_that_is_loaded_in_its_block(interrupted):
    model, options = interrupted
    loop = {"num_samples": 1, "total_steps": 9, "steps_done": 5}
    with join(model, **options) as peer:
        with pytest.warns(P2PFLWarning, match="lacks the training of steps 4 to 5"):
            attach(peer, **loop)
        model.learn(2)
        site = attach(peer, **loop)
        assert (model.value, round_ends(site)) == (5, [6, 9])


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:The loop has ended", "ignore:The model was changed after")
def test_with_overlap_a_checkpoint_that_was_never_published_gets_a_warning(tmp_path):
    def first(number, model, options):
        interrupt(model, storage__state_dir=str(tmp_path / str(number)), **options)

    def second(number, model, options):
        options = {**options, "storage__state_dir": str(tmp_path / str(number))}
        model.learn(6)
        site = attach(model, num_samples=1, total_steps=9, steps_done=6, **options)
        exchanged_at_once = len(site.reports)
        round_ends(site)
        return exchanged_at_once

    together(first, rounds=3, federate__overlap=True)
    with pytest.warns(P2PFLWarning, match="lacks the training of steps 4 to 6"):
        assert together(second, rounds=3, federate__overlap=True) == [0, 0]


def test_a_checkpoint_with_which_the_swarm_starts_needs_no_warning():
    (model := Counter()).learn(2)
    site = alone(model, total_steps=3, rounds=1, steps_done=2)
    assert (model.value, round_ends(site)) == (2, [3])


@pytest.mark.thorough
def test_a_checkpoint_from_another_start_is_replaced_with_a_warning():
    def program(number, model, options):
        model.learn(7 * number)
        site = attach(model, num_samples=1, total_steps=3, steps_done=2 * number, **options)
        return model.value, round_ends(site)

    with pytest.warns(P2PFLWarning, match="lacks the training of steps 1 to 2"):
        assert together(program, rounds=1) == [(0, [3])] * 2


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:The loop has ended", "ignore:The model was changed after")
@pytest.mark.parametrize("rounds", [1, 3], ids=["in round 1", "in round 2"])
def test_loops_with_their_own_count_lose_no_training_in_a_restart(tmp_path, rounds):
    def first(number, model, options):
        interrupt(model, storage__state_dir=str(tmp_path / str(number)), **options)

    def second(number, model, options):
        options = {**options, "storage__state_dir": str(tmp_path / str(number))}
        model.learn(4)
        site = attach(model, num_samples=1, total_steps=9, steps_done=4, **options)
        for _ in range(4, 9):
            model.learn()
            site.step()
        return model.value, site.is_finished

    together(first, rounds=rounds)
    assert together(second, rounds=rounds) == [(9, True)] * 2


def test_a_loop_that_restarts_after_the_last_round_still_comes_to_its_last_step(tmp_path):
    options = {"total_steps": 6, "rounds": 2, "storage__state_dir": str(tmp_path)}
    round_ends(alone(**options))
    with pytest.warns(
        P2PFLWarning, match=r"All 2 rounds of this run are done.* raise rounds=.* start over"
    ):
        site = alone(steps_done=3, **options)
    assert (site.steps_done, site.step(), site.step()) == (3, 6, 7)


def test_a_loop_that_is_ahead_of_the_swarm_finishes_all_rounds_in_its_last_step():
    with pytest.warns(P2PFLWarning, match="the swarm is only in round 1"):
        site = alone(total_steps=4, rounds=4, steps_done=2)
    assert round_ends(site) == [3, 4, 4, 4]


def test_a_loop_does_not_hang_in_its_last_step_if_a_round_keeps_repeating(monkeypatch):
    monkeypatch.setattr(Peer, "rounds", lambda peer: iter(lambda: 1, None))
    site = alone(total_steps=2, rounds=2)
    site.step()
    with pytest.raises(PeerStoppedError, match="after step 2 of 2"):
        site.step()


def test_a_second_attach_takes_the_place_of_the_first(tmp_path):
    first, second = (alone(rounds=1, storage__state_dir=str(tmp_path)) for _ in range(2))
    with pytest.raises(PeerStoppedError, match="attach was called again"):
        first.step()
    assert round_ends(second) == [1]


def test_a_finished_site_does_not_keep_its_model_alive():
    round_ends(alone(model := Counter(), rounds=1))
    reference = weakref.ref(model)
    del model
    gc.collect()
    assert reference() is None


def test_a_site_that_trains_alone_keeps_what_it_learns_after_the_last_round():
    site = alone(model := Counter(), rounds=1)
    site.step()
    model.learn()
    assert (site.step(), model.value) == (2, 1)


@pytest.mark.thorough
@pytest.mark.parametrize("overlap", [False, True])
def test_steps_after_the_last_round_are_undone_until_the_site_is_closed(overlap):
    def program(number, model, options):
        site, saved = attach(model, num_samples=1 + 2 * number, total_steps=20, **options), []
        for step in range(1, 24):
            if step == 23:
                site.close()
            model.learn(1 + 4 * number)
            site.step()
            saved.append(model.value)
        return saved[19:]

    with pytest.warns(P2PFLWarning, match="undoes further training. Set total_steps") as caught:
        saved = together(program, rounds=2, federate__overlap=overlap)
    assert saved == [[80, 80, 80, 81], [80, 80, 80, 85]]
    assert [each.filename for each in caught] == [__file__] * 2


@pytest.mark.thorough
@undoing_is_expected
def test_sampled_sites_end_with_one_model_whether_or_not_they_use_the_count():
    def program(number, model, options):
        site, step = attach(model, num_samples=1, total_steps=8, **options), 0
        while step < 8:
            model.learn()
            count = site.step()
            step = count if number else step + 1
        return step, model.value, site.is_finished

    assert together(program, 3, rounds=4, federate__sample=2) == [(8, 8, True)] * 3


@pytest.mark.thorough
def test_the_count_jumps_to_the_end_when_the_swarm_stops_early():
    def program(number, model, options):
        site, counts = attach(model, num_samples=1, total_steps=9, rounds=9, **options), []
        while site.steps_done < 9:
            model.learn()
            counts.append(site.step())
            site.share_metrics({"error": model.value})
        assert site.peer.sum({"sites": 1})["sites"] == 2
        site.close()
        with pytest.raises(PeerStoppedError, match="has left the swarm"):
            site.peer.sum({"sites": 1})
        return counts

    federate = {"shared_metrics": ["error"], "best_metric": "error", "patience": 1}
    assert together(program, config={"federate": federate}) == [[1, 2, 9]] * 2


@pytest.mark.thorough
def test_an_attached_peer_stays_in_the_swarm_after_the_last_round():
    def program(number, model, options):
        with join(model, **options) as peer:
            with pytest.raises(ConfigError, match="takes no rounds"):
                attach(peer, num_samples=1, rounds=2)
            ends = round_ends(attach(peer, num_samples=1, total_steps=4 + 2 * number))
            return ends, peer.sum({"sites": 1})["sites"]

    assert together(program, rounds=2) == [([2, 4], 2), ([3, 6], 2)]


@pytest.mark.parametrize("stored", [None, "{", ""], ids=["plan", "damaged plan", "empty plan"])
def test_a_finished_run_says_at_once_that_added_steps_need_rounds(
    stored, tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr("p2pfl_torrent.peer.progress_output.repeat_at_exit", lambda lines: None)
    options = {"rounds": 2, "storage__state_dir": str(tmp_path)}
    round_ends(alone(total_steps=2, **options))
    if stored is not None:
        (tmp_path / "plan.json").write_text(stored)
    with pytest.warns(P2PFLWarning, match="All 2 rounds"):
        alone(total_steps=5, steps_done=2, show_progress=True, **options)
    assert "will not count. To train them, pass rounds=5" in capsys.readouterr().err


def test_a_loop_whose_new_length_is_ambiguous_is_warned(interrupted):
    model, options = interrupted
    with pytest.warns(P2PFLWarning, match="from 9 to 11, .* steps_done=6"):
        round_ends(alone(model, total_steps=11, steps_done=5, **options))


@pytest.mark.parametrize(
    ("error", "farewell"),
    [
        (OSError, Farewell.ERROR),
        (StopIteration, Farewell.ERROR),
        (KeyboardInterrupt, Farewell.STOPPED),
    ],
)
def test_after_an_error_in_its_block_a_site_resumes_in_another_thread(error, farewell, tmp_path):
    options = {"total_steps": 3, "rounds": 3, "storage__state_dir": str(tmp_path)}
    site = alone(**options)
    membership = site.peer._runner.member.life.membership
    site.step()
    with pytest.raises(error), site:
        raise error
    assert membership.farewell is farewell

    def retry():
        with alone(**options) as site:
            return round_ends(site)

    with ThreadPoolExecutor() as pool:
        assert pool.submit(retry).result() == [2, 3]


def test_a_block_that_ends_early_leaves_for_good_also_while_another_error_is_handled():
    try:
        raise OSError
    except OSError:
        with pytest.warns(P2PFLWarning, match="The loop has ended"), alone() as site:
            membership = site.peer._runner.member.life.membership
    assert membership.farewell is Farewell.ENDED


def test_the_next_site_frees_the_previous_one():
    with alone(rounds=1) as site:
        previous = weakref.ref(site.peer)
        gc.collect()  # which makes the peer old, as a long training does
        site.step()
    del site
    with alone(rounds=1) as site:
        assert previous() is None
        site.step()
