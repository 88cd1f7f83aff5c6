"""The mode ``reduce`` after its first round, when standing requests bring the shares."""

from collections import Counter

import numpy as np
import pytest

from p2pfl_torrent.core.adaptation.lead_rules import rate_candidates
from p2pfl_torrent.core.exchange import exchange_events as ev
from p2pfl_torrent.core.routes.reduce.committees import Committees
from p2pfl_torrent.core.transfer import messages as m
from tests.simulation.test_reduce_rounds import (
    MEAN,
    NAMES,
    reducing,
    rejections,
    values_of,
)

COMMITTEES = Committees(0, 2, 6, rate_candidates(dict.fromkeys(NAMES, 1), 2, {}, ()))
LEAD = COMMITTEES.of(0)[0]


def in_second_round(prepare=lambda run: None, **options):
    """Return a run of two rounds, and a list of what is sent in the second as (sender, effect)."""
    run, sent, is_prepared = reducing(rounds=2, **options), [], []

    def fed(node, effects):
        if node.machine.round == 2:
            sent.extend(
                (node.name, e) for e in effects if isinstance(e, ev.ToHolder | ev.ToFetcher)
            )
        if all(1 in each.closed for each in run.world.nodes.values()) and not is_prepared:
            is_prepared.append(True)
            prepare(run)

    run.world._fed = fed
    run.run()
    return run, sent


def test_no_chunk_is_requested_and_each_goes_only_where_it_is_needed():
    run, sent = in_second_round()
    assert values_of(run) == {2 * MEAN}
    kinds = Counter(type(effect.message) for _, effect in sent)
    assert not kinds[m.Request] + kinds[m.Cancel] + kinds[m.ManifestData]
    deliveries = [effect.message for _, effect in sent if isinstance(effect.message, m.Delivery)]
    assert sum(len(each.chunks) for each in deliveries) == 2 * 6 * (len(NAMES) - 1)


@pytest.mark.parametrize("aggregator", ["fedavg", "fedmedian"])
@pytest.mark.parametrize("cheat", ["shift", "omit", "double"])
def test_a_false_average_that_was_delivered_to_all_is_outvoted(cheat, aggregator):

    def begin_cheating(run):
        run.world.nodes[LEAD].cheat = cheat

    run, _ = in_second_round(begin_cheating, aggregator=aggregator)
    assert values_of(run) == {2 * MEAN}
    assert {each.member for peer in NAMES for each in rejections(run, peer)} == {LEAD}


@pytest.mark.parametrize("after", np.arange(0.98, 1.12, 0.01).round(2))
def test_a_lead_that_is_killed_during_a_delivery_is_replaced(after):
    run, _ = in_second_round(
        lambda run: run.world.at(run.world.now + after, lambda: run.kill(LEAD))
    )
    without_lead = np.float32(MEAN + (15 - NAMES.index(LEAD)) / 5)
    assert all(
        np.isclose(value, [2 * MEAN, without_lead]).any() for value in values_of(run, but=[LEAD])
    )


def test_a_member_cannot_make_others_store_more_than_their_shares(monkeypatch):
    # Keep the files after the round, to see which were stored.
    monkeypatch.setattr("p2pfl_torrent.core.round.round_runner.superseded", lambda *_: [])

    def deliver_everything(run):
        route = run.world.nodes[LEAD].machine.route
        share_of = route.share_of
        route.share_of = lambda peer, manifest: (
            range(6) if manifest.owner == LEAD else share_of(peer, manifest)
        )

    run, _ = in_second_round(deliver_everything)
    assert values_of(run) == {2 * MEAN}
    for node in run.world.nodes.values():
        held = node.machine.registry.find(LEAD, 2).held
        assert node.name == LEAD or all(node.name in COMMITTEES.of(chunk) for chunk in held)
