"""Each plot and finding of a page says what has happened in a real run, and not in its opposite.

The truth comes from the plans in ``known_runs.py``, and plots are read as they are drawn. Findings
that need a testnet or a dishonest peer are tested with written logs, in ``test_load_run.py``.
"""

import math
import re
import shutil
from collections import Counter
from dataclasses import replace
from functools import cache

import pytest
from matplotlib.figure import Figure

from p2pfl_torrent.core.round_report import describe_result
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.tables import attendance_table, rounds_by_member
from p2pfl_torrent.runlog.page.plots import create_plots
from p2pfl_torrent.runlog.page.plotting import plot_style
from p2pfl_torrent.runlog.run_reader import load_run
from tests.runlog.page.known_runs import PLANS, SLOW_RATE
from tests.runlog.page.run_plans import MEGABYTE, VALUES, open_runner

pytestmark = pytest.mark.slow

UPDATE_BYTES = 4 * VALUES * PLANS["calm"].chunks
# In a calm run, each round halves the distance from the goal.
LOSSES = [4.0**-round for round in (1, 2, 3)]


class Page:
    """What a reader finds on the page of a run."""

    def __init__(self, folder):
        self.folder = folder
        self.run = load_run(folder)
        self.plots = {plot.name: plot for plot in create_plots(self.run)}
        self.sentences = [Findings(self.run).headline, *Findings(self.run).sentences]

    def says(self, words):
        return any(words in sentence for sentence in self.sentences)

    def figures_in(self, pattern):
        found = re.search(pattern, "\n".join(self.sentences))
        assert found, self.sentences
        return [float(group) for group in found.groups()]

    def draw(self, name):
        figure = Figure()
        with plot_style():
            self.plots[name].draw(figure)
        return figure.axes

    def curve(self, name, label):
        (line,) = (each for each in self.draw(name)[0].lines if each.get_label() == label)
        return list(line.get_ydata())

    def bars(self, name, label):
        (bars,) = (each for each in self.draw(name)[0].containers if each.get_label() == label)
        return list(bars.datavalues)

    def traffic(self, label):
        (boxes,) = (each for each in self.draw("traffic")[0].patches if each.get_label() == label)
        corners = boxes.get_path().vertices.reshape(-1, 5, 2)
        return list(corners[:, 1, 0] - corners[:, 0, 0])


@pytest.fixture(scope="module")
def page_of(tmp_path_factory):
    """Return a function that gives the page of a known run, with further keys if there are any."""
    with open_runner() as run:

        @cache
        def page_of(name, **keys):
            plan = PLANS[name]
            dotted = {key.replace("__", "."): value for key, value in keys.items()}
            folder = tmp_path_factory.mktemp("run")
            run(replace(plan, keys=plan.keys | dotted), folder)
            return Page(folder)

        yield page_of


def row_labels(axes):
    return [label.get_text() for label in axes.get_yticklabels()]


@pytest.mark.first_level
def test_every_plot_of_a_page_has_a_test_here(page_of):
    assert list(page_of("calm").plots) == [
        "learning", "loss", "score-1", "shared-1", "round-time", "course", "traffic", "topology",
        "memory",
    ]  # fmt: skip


def test_a_calm_run_has_no_finding_but_its_results(page_of):
    assert page_of("calm").sentences == [
        "3 rounds by 3 peers, all complete.",
        "Accuracy was 0.800 after round 1 and 0.985 after round 3; the peers' own models had "
        "0.985 before that merge.",
        "rmse was 0.500 after round 1 and 0.125 after round 3; the peers' own models had 0.125 "
        "before that merge.",
        "The members' shared start_loss was 1.000 in round 1 and 0.062 in round 3.",
        "The best model is that of round 2, by federate.best_metric.",
        "All 3 peers hold the same model after round 3.",
        "Mode swarm: each peer fetched the others' updates, and all averaged the same chunks.",
        "The average was exact in every round.",
    ]


# --- scores ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("plot", "score"),
    [("learning", lambda loss: 1 / (1 + loss)), ("loss", float), ("score-1", math.sqrt)],
    ids=["accuracy", "loss", "rmse"],
)
def test_the_curves_of_a_score(page_of, plot, score):
    calm = page_of("calm")
    assert calm.curve(plot, "merged model") == pytest.approx([*map(score, LOSSES)], rel=1e-4)

    # All train to half of their goal, but s2's is the opposite one, with 20 of 220 samples.
    opposite = page_of("opposite goal")
    merged = 0.5 * (200 - 20) / 220
    mean = (2 * score((1 - merged) ** 2) + score((1 + merged) ** 2)) / 3
    assert opposite.curve(plot, "each peer's own model")[0] == pytest.approx(score(0.25), rel=1e-4)
    assert opposite.curve(plot, "merged model")[0] == pytest.approx(mean, rel=1e-4)


def test_the_caption_says_whether_merging_has_helped(page_of):
    assert "changed the mean by +0.000" in page_of("calm").plots["learning"].caption
    opposite = page_of("opposite goal")
    for plot, sign in (("learning", -1), ("loss", 1)):
        change = re.search(r"changed the mean by (\S+)\. ", opposite.plots[plot].caption)[1]
        assert sign * float(change) > 0.1


def test_the_site_that_merging_harms_is_named(page_of):
    page = page_of("opposite goal")
    assert page.says("The last scores range from 0.254 at s2 to 0.925 at")
    for score in ("accuracy", "rmse"):
        harm = rf"made {score} far worse at s2 \([\d.]+ -> [\d.]+\), unlike at s0 .* and s1"
        assert re.search(harm, "\n".join(page.sentences))


def test_the_shared_metric_and_its_best_round(page_of):
    (line,) = page_of("calm").draw("shared-1")[0].lines
    assert list(line.get_ydata()) == pytest.approx([1, *LOSSES[:2]], rel=1e-4)
    # There, a greater loss is taken for better.
    assert page_of("opposite goal").says("The best model is that of round 0")


def test_peers_that_average_only_with_neighbours_have_models_of_their_own(page_of):
    page = page_of("neighbours")
    assert page.says("After round 2 the peers hold 4 different models.")
    assert page.says("Mode neighbour: each peer averaged with its neighbours only")
    assert not page.says("The peers ended with up to")


def test_a_peer_that_trains_alone_has_no_merge_and_no_traffic(page_of):
    page = page_of("alone")
    assert page.sentences[0] == "3 rounds by 1 peer, with the exchange switched off."
    assert not page.says("merge")
    assert not page.plots.keys() & {"completeness", "traffic", "topology"}


# --- time ------------------------------------------------------------------------------------


def test_the_parts_of_a_round(page_of):
    calm = page_of("calm")
    assert calm.bars("round-time", "training") == pytest.approx([2] * 3, abs=0.05)
    assert max(calm.bars("round-time", "waiting")) < 0.4

    # Two of three peers wait for eight seconds.
    slow = page_of("slow trainer")
    assert slow.bars("round-time", "training") == pytest.approx([14 / 3] * 3, abs=0.05)
    assert slow.bars("round-time", "waiting") == pytest.approx([16 / 3] * 3, abs=0.5)
    assert "100% of the waiting was for s2." in Findings(slow.run).usual_round
    assert not slow.says("link")

    link = page_of("slow link")
    assert min(link.bars("round-time", "exchange")) > UPDATE_BYTES / SLOW_RATE / 2


@pytest.mark.parametrize("keys", [{}, {"federate__mode": "reduce", "topology__type": "full"}])
def test_the_wait_for_a_site_that_misses_the_deadline_is_not_an_exchange(page_of, keys):
    late = page_of("late on a ring", **keys)
    first = late.run.peers["s0"].rounds[1]
    _, called, published, closed, *_ = first.phase_times
    assert published - called > 5
    assert closed - published < 1
    assert (closed > published) == bool(keys)  # the averages of reduce come after the wait
    # With seals, s3 hands in its weights at the start of round 2, and then waits for the others.
    [share] = re.findall(r"(\d+)% of the waiting was for s3", Findings(late.run).usual_round)
    assert int(share) >= (100 if keys else 95)


def test_no_site_is_blamed_for_the_delay_of_messages(page_of):
    assert "of the waiting" not in Findings(page_of("calm").run).usual_round


def seconds_by_row(page, phase):
    axes = page.draw("course")[-1]
    (boxes,) = (each for each in axes.patches if each.get_label() == phase)
    seconds = Counter()
    for (left, low), (right, _), (_, high), *_ in boxes.get_path().vertices.reshape(-1, 5, 2):
        seconds[row_labels(axes)[round((low + high) / 2)]] += right - left
    return dict(seconds)


def test_the_timeline_shows_who_trained_and_who_waited(page_of):
    assert seconds_by_row(page_of("calm"), "training") == pytest.approx(
        {"s0": 6, "s1": 6, "s2": 6}, abs=0.2
    )
    slow = page_of("slow trainer")
    assert seconds_by_row(slow, "training") == pytest.approx({"s0": 6, "s1": 6, "s2": 30}, abs=0.2)
    waiting = {"s2": 0} | seconds_by_row(slow, "waiting")
    assert waiting == pytest.approx({"s0": 24, "s1": 24, "s2": 0}, abs=1.5)


def test_the_timeline_shows_the_rate_of_all_downloads(page_of):
    times, rates = page_of("slow trainer").draw("course")[0].lines[0].get_data()
    assert sum(rates) * (times[1] - times[0]) == pytest.approx(3 * 6 * UPDATE_BYTES, rel=0.1)


# --- traffic ---------------------------------------------------------------------------------


def test_each_peer_receives_the_others_updates_and_the_hub_of_a_star_sends_most(page_of):
    calm = page_of("calm")
    assert calm.traffic("received") == pytest.approx([-6 * UPDATE_BYTES] * 3, rel=0.05)
    unused = sum(peer.bytes_unused for peer in calm.run.peers.values())  # arrived twice
    assert sum(calm.traffic("sent")) - unused == pytest.approx(18 * UPDATE_BYTES, rel=0.05)
    assert all(0 <= sent - 6 * UPDATE_BYTES <= unused for sent in calm.traffic("sent"))
    updates = sorted(sent / UPDATE_BYTES for sent in page_of("star").traffic("sent"))
    assert updates == pytest.approx([2, 2, 2, 18], rel=0.05)


def drawn_edges(page):
    """Return the width of each edge, by the labels of its ends."""
    (axes,) = page.draw("topology")
    places = map(tuple, axes.lines[0].get_xydata())
    labels = dict(zip(places, (text.get_text() for text in axes.texts), strict=True))
    (edges,) = axes.collections
    return {
        frozenset(labels[tuple(end)] for end in ends): width
        for ends, width in zip(edges.get_segments(), edges.get_linewidths(), strict=True)
    }


def degrees(page):
    return Counter(label for edge in drawn_edges(page) for label in edge)


def test_the_drawn_graph_is_the_topology(page_of):
    assert sorted(degrees(page_of("calm")).values()) == [2, 2, 2]
    assert sorted(degrees(page_of("neighbours")).values()) == [2, 2, 2, 2]
    star = page_of("star")
    assert sorted(degrees(star).values()) == [1, 1, 1, 3]
    sent = star.traffic("sent")
    assert degrees(star)[f"s{sent.index(max(sent))}"] == 3


def test_the_edges_of_a_slow_peer_are_thinner(page_of):
    page = page_of("cut short")
    widths = drawn_edges(page)
    assert max(widths, key=widths.get) == {"s0", "s1"}
    assert "The busiest edge, between s0 and s1," in page.plots["topology"].caption


def test_the_slow_link_is_named(page_of):
    assert page_of("slow link").says("s3's link was slow in rounds 1-2")  # in both directions
    assert page_of("slow uplink").says("s2's link was slow")


def test_traffic_through_a_relay_is_that_between_the_hidden_peers(page_of):
    page = page_of("relayed")
    (kilobytes,) = page.figures_in(r"(\d+) kB went through relays")
    # The relay is a peer too, and what it passes on as such is not relayed.
    _, first, second = page.run.peers.values()
    chunks = first.transfers.bytes_by_sender[second.peer]
    chunks += second.transfers.bytes_by_sender[first.peer]
    assert chunks >= UPDATE_BYTES
    assert 0 <= 1000 * kilobytes - chunks <= 0.8 * UPDATE_BYTES  # handshakes and messages


@pytest.mark.parametrize(("name", "megabytes"), [("calm", 100), ("slow trainer", 300)])
def test_the_memory_of_each_process(page_of, name, megabytes):
    page = page_of(name)
    lines = page.draw("memory")[0].collections[0].get_segments()
    assert [max(line[:, 1]) / MEGABYTE for line in lines] == [100, 100, megabytes]
    assert f"The largest process used {megabytes} MB." in page.plots["memory"].caption


# --- deadlines and layers --------------------------------------------------------------------


def test_rounds_that_a_slow_link_has_cut_short(page_of):
    page = page_of("cut short")
    assert max(page.curve("completeness", "mean")) < 0.7
    assert page.plots["completeness"].caption.startswith("In 3 of 3 rounds")
    assert page.sentences[0].endswith("2 of 3 counted in rounds 2-3 (without s2).")
    assert "s2 counted in part" in describe_result(
        page.run.peers["s0"].reports[1], page.run.name_of
    )
    assert page.says("The average was partial in every round.")
    assert page.says("All 3 peers hold the same model after round 3.")  # by the final download
    assert any(each.startswith("s2's link was slow") for each in Findings(page.run).main)
    assert not page.says("The exchange ended too early")


def test_a_site_that_has_merged_nothing_was_alone(page_of):
    page = page_of("cut short", bittorrent__timeout=1, federate__mode="independent")
    assert page.says("s2 was alone in round")


def test_the_advised_deadline_lets_every_update_arrive(page_of):
    (seconds,) = page_of("cut short").figures_in(r"Set the deadline to (\d+) s or more")
    page = page_of("cut short", bittorrent__timeout=seconds)
    assert page.sentences[0] == "3 rounds by 3 peers, all complete."


def test_a_site_that_trains_beyond_the_deadline_counts_later(page_of):
    # With a common model, it publishes the training that has missed round 1 as its next update.
    page = page_of("late trainer")
    assert page.figures_in(
        r"s2 arrived in time in rounds 1 and 3, although the others waited up to (\d)"
    ) == [4]
    assert page.says("s2 was too late in rounds 1 and 3 and caught up")
    assert not page.says("link")
    assert not page.says("counted in a later round")

    own_models = {"federate__mode": "neighbour"}
    assert page_of("late trainer", **own_models).says(
        "What s2 trained in rounds 1-2 counted in a later round"
    )
    strict = page_of("late trainer", federate__max_staleness=0, **own_models)
    assert not strict.says("counted in a later round")


def test_lossy_rounds_are_named_with_the_setting_that_makes_them_exact(page_of):
    page = page_of("layers")
    assert page.sentences[0].endswith("with a lossy average in 1 round.")
    assert page.says("auto chose reduce")
    assert page.says("The average was lossy in round 1, and exact in round 2.")
    assert page.says("Round 1 was lossy because")
    assert page.says("For exact rounds, set chunk.compression: none.")
    (least,) = page.figures_in(r"counted with (\d+)% to 100% of their bytes")
    received = min(peer.reports[1].bytes_payload for peer in page.run.peers.values())
    update_bytes = 4 * VALUES * PLANS["layers"].chunks
    assert least == pytest.approx(100 * received / update_bytes, abs=5)

    exact = page_of("layers", chunk__compression="none")
    assert exact.says("The average was exact in every round.")
    assert not exact.says("lossy average")


# --- sites that come and go ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "beginnings", "is_marked"),
    [
        ("leaves", ["s2 left in round 2: its training ended before that of the others."], True),
        (
            "is killed",
            [
                "Some training may have been lost: nothing arrived from s2 in the last 2 rounds",
                "The log of s2 breaks off in round 2.",
            ],
            True,
        ),
        (
            "restarts",
            ["s2 had been away, and was not waited for in round 3", "s2 was restarted."],
            False,
        ),
    ],
    ids=["leaves", "is killed", "restarts"],
)
def test_the_fate_of_a_site(page_of, name, beginnings, is_marked):
    page = page_of(name)
    sentences = [each for each in page.sentences[1:] if "s2" in each]
    assert len(sentences) == len(beginnings)
    assert all(map(str.startswith, sentences, beginnings, strict=True))
    assert page.sentences[0].endswith("2 of 3 counted in rounds 2-3 (without s2).")
    rows = attendance_table(rounds_by_member(page.run)).rows
    assert [row[:2] for row in rows] == [("s0", "1-3"), ("s1", "1-3"), ("s2", "1")]
    ends = [line for line in page.draw("course")[-1].lines if line.get_marker() == "x"]
    assert [line.get_ydata()[0] for line in ends] == [2] * is_marked


def test_a_damaged_line_is_counted(page_of, tmp_path):
    shutil.copytree(page_of("calm").folder, tmp_path, dirs_exist_ok=True)
    with (tmp_path / "s1" / "events.jsonl").open("a") as log:
        log.write("damaged\n")
    assert Page(tmp_path).says("Skipped 1 line of the logs")


# --- privacy ---------------------------------------------------------------------------------


def test_changes_beyond_the_range_of_secure_sums_are_named(page_of):
    assert page_of("narrow range").says("Changes of s0, s1 and s2 were cut in rounds 1-3")
    assert not page_of("secure").says("were cut")
    assert page_of("secure").says("Mode reduce: each chunk's lead averaged it for all")


def test_more_noise_gives_a_smaller_epsilon(page_of):
    pattern = r"Privacy loss after 3 updates: epsilon ([\d.]+) for"
    (usual,) = page_of("noise").figures_in(pattern)
    (smaller,) = page_of("noise", privacy__noise_multiplier=4).figures_in(pattern)
    assert 0.4 * usual < smaller < 0.5 * usual
