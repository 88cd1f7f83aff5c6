"""Creates the HTML page, which needs no other files, scripts or network access."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from datetime import datetime, timezone
from html import escape
from importlib.resources import files
from itertools import pairwise
from statistics import median_low

from p2pfl_torrent.runlog.history.run_history import average_cell, count_models, counted_cell, score
from p2pfl_torrent.runlog.history.site_text import (
    choose_rows,
    describe_wait,
    describe_work_left,
    site_cells,
)
from p2pfl_torrent.runlog.page import choice_tables, connection_table, traffic_table
from p2pfl_torrent.runlog.page.arrival_plot import plot_arrivals
from p2pfl_torrent.runlog.page.highlights import findings, headline
from p2pfl_torrent.runlog.page.network_plots import plot_connect_times, plot_topology
from p2pfl_torrent.runlog.page.opening import opening
from p2pfl_torrent.runlog.page.plotting import (
    DARK,
    NARROW,
    WIDE,
    Plot,
    format_bytes,
    to_svg,
    variables,
)
from p2pfl_torrent.runlog.page.round_attendance import (
    HEADS,
    TITLE,
    attendance_rows,
    rounds_by_member,
)
from p2pfl_torrent.runlog.page.round_plots import (
    describe_usual_round,
    plot_completeness,
    plot_learning,
    plot_loss,
    plot_other_scores,
    plot_round_times,
)
from p2pfl_torrent.runlog.page.run_figures import round_costs
from p2pfl_torrent.runlog.page.run_summary import PeerSummary, RunSummary
from p2pfl_torrent.runlog.page.site_findings import where_logged
from p2pfl_torrent.runlog.page.site_warnings import describe_warnings
from p2pfl_torrent.runlog.page.timeline_plot import plot_timeline
from p2pfl_torrent.runlog.page.traffic_plots import (
    peer_traffic,
    plot_memory,
    plot_speeds,
    plot_traffic,
)
from p2pfl_torrent.runlog.round_costs import RoundCosts
from p2pfl_torrent.wording import (
    byte_share,
    describe_equal_rows,
    duration,
    in_rounds,
    mean,
    name_order,
    named,
    size,
)
from p2pfl_torrent.wording import number as format_number

MAX_ROWS = 500  # most rows of a table; of more rounds, only the last are listed
MAX_SITES = 20  # most rows in the table at the top
MAX_SCORES = 32  # most columns of scores, whose names come from other members


def create_plots(run: RunSummary) -> list[Plot]:
    """Return all plots for which the run has data, in the order of the page."""
    made = (
        plot_completeness, plot_round_times, plot_timeline, plot_traffic, plot_speeds,
        plot_arrivals, plot_topology, plot_connect_times, plot_memory,
    )  # fmt: skip
    scores = plot_learning(run), plot_loss(run), *plot_other_scores(run)
    return [plot for plot in (*scores, *(make(run) for make in made)) if plot is not None]


def html_page(run: RunSummary, drawn: Sequence[Plot]) -> str:
    """Return the page's HTML."""
    when = datetime.fromtimestamp(run.began, timezone.utc).strftime("%Y-%m-%d %H:%M UTC")
    if run.simulated_time:
        when = "simulated time"
    took = duration(run.ended - run.began)
    main, details = findings(run)
    parts = [
        html_head(f"{run.name}: report"),
        f"<header><h1>{escape(run.name)}</h1><p class=when>{when}, {took}</p>",
        f"<p class=headline>{escape(opening(run))}</p>",
        f"<p>{escape(headline(run))}</p>",
        *_sites(run),
        _html_list([*main, describe_usual_round(run)] if run.reports() else main),
        "</header><main>",
        *(html_figure(plot) for plot in drawn),
        "</main>",
        f"<section><h2>Further findings</h2>{_html_list(details)}</section>" if details else "",
        *_warnings(run, {*main, *details}),
        *_attendance(run),
        *_depths(run),
        *_rounds(run),
        *_choices(run),
        *_scores(run),
        *_scores_by_site(run),
        *_peers(run),
        *_traffic(run),
        *_connections(run),
        *_settings(run),
        *_origin(run),
        *_fleet_events(run),
        "</body></html>\n",
    ]
    return "\n".join(parts)


def _html_list(sentences: Sequence[str]) -> str:
    items = "\n".join(f"<li>{escape(sentence)}</li>" for sentence in sentences)
    return f"<ul>{items}</ul>"


def html_head(title: str) -> str:
    """Return the start of a page, up to its body."""
    style = files("p2pfl_torrent.runlog.page").joinpath("page.css").read_text(encoding="utf-8")
    light = variables({colour: colour for colour in DARK})
    style = style.replace("/*light*/", light).replace("/*dark*/", variables(DARK))
    return (
        '<!doctype html><html lang="en"><head><meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width,initial-scale=1">\n'
        '<meta name="color-scheme" content="light dark">\n'
        f"<title>{escape(title)}</title><style>{style}</style></head><body>"
    )


def html_figure(plot: Plot) -> str:
    """Create a figure with a plot's title and caption."""
    if plot.wide_height is None:
        picture = to_svg(plot, NARROW)
    else:
        picture = (
            f"<div class=narrow>{to_svg(plot, NARROW)}</div>"
            f"<div class=wide>{to_svg(plot, WIDE)}</div>"
        )
    full = "" if plot.wide_height is None else " class=full"
    return (
        f"<figure{full}><h2>{escape(plot.title)}</h2>{picture}"
        f"<figcaption>{escape(plot.caption)}</figcaption></figure>"
    )


def html_table(
    title: str, heads: Sequence[str], rows: Sequence[Sequence[str]], caption: str = ""
) -> str:
    """Create a table that can be scrolled if it is wider than the screen.

    Many equal rows become a sentence.
    """
    note = caption and f"<p class=when>{escape(caption)}</p>"
    if sentence := describe_equal_rows(heads, rows):
        return f"<section><h2>{escape(title)}</h2><p>{escape(sentence)}</p>{note}</section>"
    head = "".join(f"<th scope=col>{escape(text)}</th>" for text in heads)
    body = "\n".join(
        "<tr>" + "".join(f"<td>{escape(text)}</td>" for text in row) + "</tr>" for row in rows
    )
    return (
        f"<section><h2>{escape(title)}</h2><div class=scroll tabindex=0><table>"
        f"<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>"
        f"{note}</section>"
    )


def _sites(run: RunSummary) -> Iterator[str]:
    """Show the table of sites, unless all of them have a log and none has a name."""
    observer = run.observer
    table = run.site_table()
    if observer is None or table is None or not (run.lacks_logs or observer.names):
        return
    rows, rest = choose_rows(table.rows, MAX_SITES)
    heads, *cells = site_cells(rows, table.time, run.name_of)
    notes = [rest]
    if not observer.ending:
        wait = describe_wait(table, run.name_of, is_real_time=not run.simulated_time)
        notes += [wait.removesuffix("."), describe_work_left(table)]
    if run.lacks_logs:
        notes.append(f"The scores, times and bytes below were measured{where_logged(run)}")
    when = datetime.fromtimestamp(table.time, timezone.utc).astimezone().strftime("%H:%M %Z")
    if run.simulated_time:
        when = f"{duration(max(0.0, table.time - run.began))} of simulated time"
    title = f"All sites, as {observer.label} saw them at {when}"
    yield html_table(title, heads, cells, " ".join(f"{note}." for note in notes if note))


def _warnings(run: RunSummary, shown: Collection[str]) -> Iterator[str]:
    if others := [each for each in describe_warnings(run) if each not in shown]:
        yield f"<section><h2>Warnings</h2>{_html_list(others[:MAX_ROWS])}</section>"


def _attendance(run: RunSummary) -> Iterator[str]:
    if rows := attendance_rows(rounds_by_member(run)):
        yield html_table(TITLE, HEADS, rows)


def _depths(run: RunSummary) -> Iterator[str]:
    rows = [
        (run.name_of(owner), *(byte_share(f(depths.values())) for f in (min, median_low, max)))
        for owner, depths in run.depths().items()
    ]
    if rows:
        rows.sort(key=lambda row: name_order(row[0]))
        heads = ("member", "least", "median", "most")
        yield html_table("Share of each update's bytes that counted", heads, rows[:MAX_ROWS])


def _rounds(run: RunSummary) -> Iterator[str]:
    rounds = run.rounds()
    if not rounds:
        return
    heads = (
        "round", "logs" if run.lacks_logs else "peers", "counted", "seconds", "to merge",
        "complete", "average", "received", "used", "unused", "before", "after", "models",
        "closed by",
    )  # fmt: skip
    what = "accuracy" if run.means("accuracy_after") else "loss"
    before = run.means(f"{what}_before")
    after = run.means(f"{what}_after")
    costs = pairwise([RoundCosts(0.0, 0, 0), *round_costs(run).values()])
    rows = [
        _round(run, number, cost, [before.get(number), after.get(number)])
        for (number, _), cost in list(zip(rounds, costs, strict=True))[-MAX_ROWS:]
    ]
    caption = (
        "A round ends at the median of its peers. Received: all chunks that reached any peer. "
        "Used and unused: those that the peers which finished the round have merged, and those "
        "that they got twice or no longer needed. "
        "Before and after the merge: the mean of the score named accuracy, or else the loss."
    )
    if len(rounds) > MAX_ROWS:
        caption += f" These are the last {MAX_ROWS} of {len(rounds)} rounds."
    yield html_table(f"Rounds{where_logged(run)}", heads, rows, caption)


def _round(
    run: RunSummary, number: int, costs: Sequence[RoundCosts], scores: Sequence[float | None]
) -> tuple[str, ...]:
    reports = run.reports_of(number)
    closed = sorted({report.closed_by for report in reports})
    at_start, at_end = costs
    return (
        str(number),
        str(len(reports)),
        counted_cell(run.account(number)),
        f"{at_end.seconds - at_start.seconds:.1f}",
        f"{max(report.seconds for report in reports):.1f} s",
        _percent(mean(run.arrived_shares(number))),
        average_cell(reports),
        size(at_end.chunk_bytes - at_start.chunk_bytes),
        size(sum(report.bytes_payload for report in reports)),
        size(sum(report.bytes_duplicate for report in reports)),
        *map(format_number, scores),
        str(len(count_models(reports)) or "-"),
        ", ".join(closed),
    )


def _percent(share: float | None) -> str:
    return "-" if share is None else f"{share:.1%}"


def _choices(run: RunSummary) -> Iterator[str]:
    for title, verbs in choice_tables.TABLES.items():
        if rows := choice_tables.choice_rows(run, verbs):
            yield html_table(title, choice_tables.HEADS, rows[-MAX_ROWS:], choice_tables.CAPTION)


def _scores(run: RunSummary) -> Iterator[str]:
    """List all scores and shared metrics, unless the table of rounds has the only one."""
    names, shared = run.score_names(), run.shared_names()
    if not shared and names in ([], ["accuracy"], ["loss"]):
        return
    columns = {
        f"{name} {when}": run.means(f"{name}_{when}")
        for name in names
        for when in ("before", "after")
    }
    columns |= {f"shared {name}": run.means(f"{name}_shared") for name in shared}
    scored = sorted({number for values in columns.values() for number in values})
    rows = [
        (str(number), *(format_number(values.get(number)) for values in columns.values()))
        for number in scored[-MAX_ROWS:]
    ]
    whose = where_logged(run) or ": the peers' means"
    yield html_table(f"Scores{whose} before and after merging", ("round", *columns), rows)


def _scores_by_site(run: RunSummary) -> Iterator[str]:
    shown = sorted(
        run.shown_scores.items(), key=lambda each: (each[0][0], name_order(run.name_of(each[0][1])))
    )
    shown = shown[-MAX_ROWS:]
    names = list(dict.fromkeys(name for _, scores in shown for name in scores))[:MAX_SCORES]
    rows = [
        (str(round), run.name_of(member), *(format_number(scores.get(name)) for name in names))
        for (round, member), scores in shown
    ]
    if rows:
        yield html_table("Scores that sites have shown", ("after round", "site", *names), rows)


def _peers(run: RunSummary) -> Iterator[str]:
    with_device = any(seat.device for seat in run.seats.values())
    scores = run.score_names()[:MAX_SCORES]
    heads = ("peer", *(("device",) if with_device else ()), "rounds", "received", "sent",
             "edges", "complete", *scores, "end")  # fmt: skip
    yield html_table(
        "Peers with a log" if run.lacks_logs else "Peers",
        heads,
        [_peer(run, peer, scores, with_device=with_device) for peer in run.peers.values()],
    )


def _peer(
    run: RunSummary, peer: PeerSummary, scores: Sequence[str], *, with_device: bool
) -> tuple[str, ...]:
    traffic = peer_traffic(peer)
    final = peer.last_scored
    if peer.stopped:
        end = peer.stopped
    elif peer.peer and peer.label in run.down:
        end = f"killed in round {run.ending_round(peer.label)}"
    elif peer.peer and peer.is_running:
        end = "running"
    else:
        end = f"log ends {in_rounds([peer.round])}" if peer.peer else "never joined"
    return (
        peer.label,
        *((run.seats[peer.label].device,) if with_device else ()),
        str(len(peer.rounds)),
        format_bytes(traffic.received),
        format_bytes(traffic.sent),
        str(len(peer.neighbours)),
        _percent(peer.arrived),
        *(format_number(score(final, f"{name}_after") if final else None) for name in scores),
        end,
    )


def _traffic(run: RunSummary) -> Iterator[str]:
    if rows := traffic_table.traffic_rows(run):
        yield html_table(traffic_table.TITLE, traffic_table.HEADS, rows, traffic_table.CAPTION)


def _connections(run: RunSummary) -> Iterator[str]:
    if rows := connection_table.connection_rows(run):
        yield html_table(
            connection_table.TITLE, connection_table.HEADS, rows, connection_table.CAPTION
        )


def _settings(run: RunSummary) -> Iterator[str]:
    joined = [peer for peer in run.peers.values() if peer.peer]
    labels: dict[tuple[str, str], list[str]] = {}
    for peer in joined:
        for setting in peer.settings.items():
            labels.setdefault(setting, []).append(peer.label)
    rows = [
        (*setting, "all" if len(where) == len(joined) and not run.lacks_logs else named(where))
        for setting, where in sorted(labels.items())
    ]
    if rows:
        yield html_table("Settings that differ from the defaults", ("key", "value", "peers"), rows)


def _origin(run: RunSummary) -> Iterator[str]:
    if (origin := run.origin) is not None:
        rows = [*origin.facts(), *([("trace", origin.trace)] if origin.trace else [])]
        yield html_table("What made this run", ("what", "value"), rows)


def _fleet_events(run: RunSummary) -> Iterator[str]:
    events = [event for event in run.fleet_events if event.text][-MAX_ROWS:]
    if events:
        rows = [(f"{event.t - run.began:.1f}", event.text) for event in events]
        yield html_table("Events of the fleet", ("second", "what happened"), rows)
