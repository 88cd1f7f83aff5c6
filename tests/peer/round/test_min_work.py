"""Real peers on virtual time, of which the last has a slow machine."""

from contextlib import aclosing

import pytest
import torch
import trio

from p2pfl_torrent import ConfigError, PeerConfig, Scaffold, SlowTraining, WaitingForWork
from p2pfl_torrent.runlog.history.event_text import describe_event
from tests.peer.sites import NOISE, REDUCE, SECURE, STOP, Sites, are_equal, mean, merged, nudge
from tests.peer.swarms import LAYERS

MODEL = torch.nn.Linear(8, 4)
STEPS = 20
KEY = {"federate": {"min_work": 0.1}}
DEADLINE = {"bittorrent": {"timeout": 10}}
RING = {"topology": {"type": "ring"}}


def training(*seconds):
    """Return a ``train`` in which all steps take each site the given seconds."""

    async def train(site, round):
        await nudge(site, round)
        for done in range(1, STEPS + 1):
            await trio.sleep(seconds[site.number] / STEPS)
            site.peer.progress(done, STEPS)
            if site.peer.is_due:
                break

    return train


def steps_of(site):
    return [report.steps_done or STEPS for report in site.reports.values()]


@pytest.mark.parametrize(
    ("count", "settings"),
    [
        (2, REDUCE),
        (3, merged(REDUCE, DEADLINE)),
        (3, SECURE),
        (3, merged(SECURE, DEADLINE)),
        (4, RING),
        (4, merged(DEADLINE, {"topology": {"type": "mesh"}})),
        (4, merged(REDUCE, {"topology": {"type": "groups", "group_size": 2}})),
    ],
)
async def test_a_slow_site_counts_with_the_steps_that_it_has_done(tmp_path, count, settings):
    sites = Sites(tmp_path, count, settings)
    train = training(*[9] * (count - 1), 40)
    *fast, slow = await sites.run(MODEL, train, changes=lambda n: KEY if n == count - 1 else {})

    assert all(4 <= steps <= 6 for steps in steps_of(slow))
    is_masked = "security" in sites.settings
    weight = 10 if is_masked else round(10 * (STEPS / steps_of(slow)[1]) ** 0.5)
    expected = mean([each.trained[2] for each in (*fast, slow)], [10] * len(fast) + [weight])
    torch.testing.assert_close(slow.final, expected, check_dtype=False, atol=1e-4, rtol=0)
    assert all(are_equal(each.final, slow.final) for each in fast)
    assert slow.reports[2].num_samples == 10
    assert not sites.warned("min_work")


@pytest.mark.parametrize(
    "settings",
    [
        LAYERS,
        NOISE,
        {"federate": {"aggregator": "fedmedian"}},
        {"federate": {"aggregator": "nesterov", "max_num_samples": 12}},
        merged(RING, {"federate": {"mode": "neighbour"}}),
        merged(RING, {"federate": {"mode": "fragment"}}),
    ],
)
async def test_other_settings_have_short_rounds_too(tmp_path, settings):
    *fast, slow = await Sites(tmp_path, 4, KEY, settings).run(MODEL, training(9, 9, 9, 40))

    assert all(4 <= steps <= 6 for steps in steps_of(slow))
    assert not any(report.lacking for each in (*fast, slow) for report in each.reports.values())


@pytest.mark.parametrize("settings", [REDUCE, merged(SECURE, {"federate": {"secure_absent": 1}})])
async def test_a_site_without_data_does_not_hurry_the_others(tmp_path, settings):
    sites = await Sites(tmp_path, 4, KEY, settings).run(
        MODEL, training(0, 2, 30, 31), samples=lambda number, round: 10 * bool(number)
    )
    assert [steps_of(site) for site in sites] == [[STEPS] * 2] * 4


async def test_sites_that_are_not_drawn_do_not_hurry_the_others(tmp_path):
    async def train(site, round):
        if site.peer.is_drawn:
            await training(*[20] * 4)(site, round)

    sites = Sites(tmp_path, 4, KEY, REDUCE, {"federate": {"sample": 2}})
    assert [steps_of(site) for site in await sites.run(MODEL, train)] == [[STEPS] * 2] * 4
    assert not sites.warned("min_work")


async def test_a_site_with_a_later_checkpoint_does_not_hurry_the_others(tmp_path):
    async def stop_in_round_2(site, round):
        return STOP if round == 2 else await nudge(site, round)

    sites = Sites(tmp_path, 2, REDUCE, {"federate": {"total_round_num": 3}})
    await sites.run(MODEL, stop_in_round_2)
    _, slow = await sites.run(MODEL, training(0, 40), changes=lambda number: KEY)

    assert steps_of(slow) == [STEPS, 2]


async def test_shared_metrics_are_means_by_the_true_samples(tmp_path):
    async def program(site):
        async with aclosing(site.peer.rounds()) as rounds:
            async for round in rounds:
                await training(2, 20)(site, round)
                samples = (10, 30)[site.number]
                site.reports[round] = await site.peer.exchange(
                    samples, {"loss": site.number / round}
                )

    sites = Sites(
        tmp_path, 2, KEY, {"federate": {"shared_metrics": ["loss"], "best_metric": "loss"}}
    )
    fast, _ = await sites.run(MODEL, program=program)

    assert fast.reports[1].shared_metrics == {"loss": pytest.approx(0.75)}
    assert fast.reports[2].best_round == 1
    assert len(sites.warnings) == len(sites.warned("over half of all samples")) == 1


async def test_a_site_that_cannot_shorten_a_round_says_why_once(tmp_path):
    async def train(site, round):
        await nudge(site, round)
        if site.number:
            site.peer.progress(1, 1)
            assert not site.peer.is_due

    sites = Sites(tmp_path, 2, KEY)
    await sites.run(MODEL, train)

    assert len(sites.warned("break if peer.is_due")) == len(sites.warned("only 1 step")) == 1


async def test_a_sum_before_the_exchange_is_named_as_an_obstacle(tmp_path):
    async def train(site, round):
        await training(1, 1)(site, round)
        await site.peer.sum({"rows": 1})

    sites = Sites(tmp_path, 2, KEY)
    await sites.run(MODEL, train)

    assert len(sites.warned("wait in a sum")) == 2


@pytest.mark.parametrize(
    ("settings", "seconds", "samples", "is_advised"),
    [
        (REDUCE, (3, 3, 45), 10, True),
        (SECURE, (3, 3, 45), 10, True),
        (REDUCE, (3, 3, 45), 30, False),
        (SECURE, (3, 3, 45), 30, False),
        (REDUCE, (3, 3, 20), 10, False),
        (REDUCE, (3, 45, 45), 10, False),
        ({"federate": {"overlap": True}}, (3, 3, 45), 10, False),
    ],
)
async def test_the_key_is_advised_where_it_helps(tmp_path, settings, seconds, samples, is_advised):
    feeds = {}

    async def train(site, round):
        feeds.setdefault(site.number, site.peer.events())
        await training(*seconds)(site, round)

    sites = Sites(tmp_path, 3, settings)
    await sites.run(MODEL, train, samples=lambda number, round: samples if number == 2 else 10)

    advice = [event for event in feeds[2].drain() if isinstance(event, SlowTraining)]
    expected = [(sites.ids[2], pytest.approx(84, abs=4))] if is_advised else []
    assert [(each.member, each.waited) for each in advice] == expected


async def test_warnings_of_a_missed_deadline_name_the_key(tmp_path):
    sites = Sites(tmp_path, 3, REDUCE, DEADLINE, {"federate": {"total_round_num": 3}})
    await sites.run(MODEL, training(3, 3, 15))

    for phrase in ("came too late", "did not arrive"):
        assert "federate.min_work" in sites.warned(phrase)[0]


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"min_work": 0}, "above 0"),
        ({"min_work": 1.5}, "at most 1"),
        ({"overlap": True}, "federate.overlap"),
        ({"drift_correction": "auto"}, "federate.drift_correction"),
        ({"aggregator": "scaffold"}, "scaffold"),
    ],
)
def test_what_cannot_work_is_refused(keys, reason):
    with pytest.raises(ConfigError, match=f"federate.min_work.*{reason}"):
        PeerConfig.from_mapping(merged(KEY, {"federate": {"mode": "auto", **keys}}))


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ({}, "a slow machine can lower federate.min_work (docs/how-to/deadline.md)"),
        ({"min_work": 0.9}, "federate.train_timeout can limit this wait"),
        ({"overlap": True}, "federate.train_timeout can limit this wait"),
        ({"drift_correction": "auto"}, "federate.train_timeout can limit this wait"),
        ({"aggregator": "scaffold"}, "federate.train_timeout can limit this wait"),
    ],
)
async def test_the_waiting_line_advises_the_key_only_if_it_fits_and_is_unset(
    tmp_path, keys, advice
):
    feeds = {}

    async def train(site, round):
        feeds[site.number] = site.peer.events()
        await training(1, 90)(site, round)

    def options(site):
        optimizer = torch.optim.SGD(site.model.parameters())
        return {"controls": Scaffold(site.model, optimizer)} if "aggregator" in keys else {}

    sites = Sites(tmp_path, 2, {"federate": {"total_round_num": 1, **keys}})
    await sites.run(MODEL, train, options=options)

    waits = [event for event in feeds[0].drain() if isinstance(event, WaitingForWork)]
    assert describe_event(waits[0], str).endswith(f"; {advice}")
