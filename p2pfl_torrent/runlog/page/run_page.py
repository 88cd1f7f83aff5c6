"""The page of one run: its findings, plots and tables."""

from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import pairwise
from statistics import median_low

from p2pfl_torrent import wording
from p2pfl_torrent.core.peer_statistics import BytesByPurpose
from p2pfl_torrent.runlog.history import tables
from p2pfl_torrent.runlog.history.findings import Findings
from p2pfl_torrent.runlog.history.peer_history import PeerHistory
from p2pfl_torrent.runlog.history.round_costs import RoundCosts, final_seconds, round_costs
from p2pfl_torrent.runlog.history.round_history import score
from p2pfl_torrent.runlog.history.run_history import RunHistory
from p2pfl_torrent.runlog.history.tables import Table
from p2pfl_torrent.runlog.page.plotting import Plot, render_page
from p2pfl_torrent.runlog.run_origin import RunOrigin

MAX_ROWS = 500  # of a table; of more rounds, only the last are listed
MAX_SITES = 20  # most rows in the table at the top
MAX_SCORES = 32  # most columns of scores, whose names come from other members
PURPOSES = {
    "weights": "weights", "announcements": "manifests and announcements",
    "membership": "membership", "record": "record", "gossip": "gossip", "other": "the rest",
    "total": "total",
}  # fmt: skip


def html_page(run: RunHistory, plots: Sequence[Plot], origin: RunOrigin | None = None) -> str:
    """Return the page's HTML."""
    found = Findings(run)
    began = datetime.fromtimestamp(run.began, UTC).strftime("%Y-%m-%d %H:%M UTC")
    facts = [*origin.facts(), ("trace", origin.trace)] if origin else []
    events = [(f"{each.t - run.began:.1f}", each.text) for each in run.fleet_events if each.text]
    return render_page(
        plots,
        name=run.name,
        kind="report",
        when=f"{'simulated time' if run.simulated_time else began}, {_since_start(run, run.ended)}",
        headline=found.opening,
        subline=found.headline,
        findings=[*found.main, *filter(None, [found.usual_round])],
        first_tables=_sites(run),
        lists={
            "Further findings": [each for each in found.sentences if each not in found.main],
            "Warnings": [each for each in found.warnings if each not in found.sentences][:MAX_ROWS],
        },
        last_tables=[
            *(
                make(run)
                for make in (_attendance, _depths, _rounds, _scores, _shown_scores, _peers)
            ),
            *(make(run) for make in (traffic_table, _settings)),
            Table("What made this run", ("what", "value"), [fact for fact in facts if fact[1]]),
            Table("Events of the fleet", ("second", "what happened"), events[-MAX_ROWS:]),
        ],
    )


def _since_start(run: RunHistory, t: float) -> str:
    return wording.duration(max(0.0, t - run.began))


def _sites(run: RunHistory) -> list[Table]:
    """Return the table of sites, unless all of them have a log and none has a name."""
    observer = run.observer
    sites = run.site_table()
    if observer is None or sites is None or not (run.lacks_logs or run.has_names):
        return []

    def time_of(t: float) -> str:
        if run.simulated_time:
            return f"{_since_start(run, t)} of simulated time"
        return datetime.fromtimestamp(t, UTC).astimezone().strftime("%H:%M %Z")

    _, table = tables.site_cells(sites, MAX_SITES, run.name_of)
    notes = [table.caption, "Counted: the rounds that have merged an update of it, also a late one"]
    if not observer.ending:
        notes.append(tables.describe_wait(sites, run.name_of, time_of).removesuffix("."))
        notes.append(tables.describe_work_left(sites))
    if run.lacks_logs:
        notes.append(f"The scores, times and bytes below were measured{run.where_logged}")
    title = f"All sites, as {observer.label} saw them at {time_of(sites.time)}"
    return [table._replace(title=title, caption=" ".join(f"{note}." for note in notes if note))]


def _attendance(run: RunHistory) -> Table:
    table = tables.attendance_table(tables.rounds_by_member(run))
    if table.caption and any(peer.joined.mode == "reduce" for peer in run.peers.values()):
        carried = (
            "Unless updates are masked or clipped, a running site adds a training that has not "
            "counted to its next update, so the model can still contain it."
        )
        return table._replace(caption=f"{table.caption} {carried}")
    return table


def _depths(run: RunHistory) -> Table:
    depths: defaultdict[str, dict[int, float]] = defaultdict(dict)
    for report in (report for peer in run.peers.values() for report in peer.reports.values()):
        for own in (own for own in report.owners if own.merged):
            depths[own.owner][own.trained_round] = own.depth
    rows = [
        (
            run.name_of(owner),
            *(wording.byte_share(f(each.values())) for f in (min, median_low, max)),
        )
        for owner, each in depths.items()
    ]
    rows.sort(key=lambda row: wording.name_order(row[0]))
    rows = rows[:MAX_ROWS] if any(row[1] != "exact" for row in rows) else []
    return Table(
        "Share of each update's bytes that counted", ("member", "least", "median", "most"), rows
    )


def _rounds(run: RunHistory) -> Table:
    rounds = run.rounds()
    costs = list(pairwise([RoundCosts(0.0, 0, 0), *round_costs(run).values()]))
    rows = [
        tables.round_cells(run, round)
        | {
            "seconds": f"{end.seconds - start.seconds:.1f}",
            "received": wording.size(end.chunk_bytes - start.chunk_bytes),
        }
        for round, (start, end) in zip(rounds[-MAX_ROWS:], costs[-MAX_ROWS:], strict=True)
    ]
    for final in tables.final_cells(run):
        seconds = (final_seconds(run) or 0.0) - costs[-1][1].seconds
        rows.append(final | {"seconds": f"{max(0.0, seconds):.1f}"})
    keys = [
        "round", "counted", "seconds", "to merge", "slowest", "arrived", "average", "received",
        "merged", "wasted", "score", "model", "closed by",
    ]  # fmt: skip
    if not any(map(tables.has_slow_peer, rounds)):
        keys.remove("slowest")
    caption = (
        f"A round ends when the median peer has its model. {tables.TO_MERGE} "
        "Arrived: the mean share of the others' updates that "
        "a peer has merged. Received: all chunks that reached any peer, also a late one. "
        "Merged and wasted: those that the peers which finished the round have merged, and those "
        "that they got twice or no longer needed. A score is the mean before and after the merge. "
        "Model: the average that the peers took. Closed by complete: all awaited updates arrived."
    )
    if tables.has_skipped_rounds(rounds):
        counts = "only in the round whose model it took"
        if not run.has_common_model:
            counts = "in them with its latest scores"
        caption += f" A peer that has skipped rounds counts {counts}."
    if len(rounds) > MAX_ROWS:
        caption += f" These are the last {MAX_ROWS} of {len(rounds)} rounds."
    heads = [run.main_score()[0] if key == "score" else key for key in keys]
    cells = [[row.get(key, "") for key in keys] for row in rows]
    return Table(f"Rounds{run.where_logged}", heads, cells, caption)


def _scores(run: RunHistory) -> Table:
    """List all scores and shared metrics, unless the table of rounds has the only one."""
    names = run.score_names[:MAX_SCORES] if run.score_names[1:] or run.shared_names else []
    columns = {f"{n} {when}": run.means(n, when) for n in names for when in ("before", "after")}
    columns |= {f"shared {name}": run.means(name, "shared") for name in run.shared_names}
    rows = [
        (str(number), *(wording.number(values.get(number)) for values in columns.values()))
        for number in sorted(set().union(*columns.values()))[-MAX_ROWS:]
    ]
    whose = run.where_logged or ": the peers' means"
    return Table(f"Scores{whose} before and after merging", ("round", *columns), rows)


def _shown_scores(run: RunHistory) -> Table:
    shown = [
        (round, run.name_of(site), scores) for (round, site), scores in run.shown_scores.items()
    ]
    shown = sorted(shown, key=lambda each: (each[0], wording.name_order(each[1])))[-MAX_ROWS:]
    names = list(dict.fromkeys(name for *_, scores in shown for name in scores))[:MAX_SCORES]
    rows = [
        (str(round), site, *(wording.number(scores.get(name)) for name in names))
        for round, site, scores in shown
    ]
    return Table("Scores that sites have shown", ("after round", "site", *names), rows)


def _peers(run: RunHistory) -> Table:
    names = run.score_names[:MAX_SCORES]
    accounts = [] if run.trains_alone else tables.round_accounts(run)

    def cells(peer: PeerHistory) -> list[str]:
        end = f"log ends in round {peer.round}" if peer.has_ended else "running"
        if peer.label in run.down:
            end = f"killed in round {run.ending_round(peer.label)}"
        final = peer.last_scored
        return [
            f"{peer.label} ({peer.seat.device})" if peer.seat.device else peer.label,
            str(len(peer.rounds)),
            wording.size(peer.bytes_received),
            wording.size(peer.bytes_sent),
            tables.counted_cell(peer, accounts),
            *(wording.number(score(final, name, "after") if final else None) for name in names),
            peer.stopped or (end if peer.peer else "never joined"),
        ]

    heads = ("peer", "rounds finished", "received", "sent", "counted in", *names, "end")
    title = "Peers with a log" if run.lacks_logs else "Peers"
    return Table(title, heads, list(map(cells, run.peers.values())))


def traffic_table(run: RunHistory) -> Table:
    """List all bytes of the peers' connections by their purpose, if the logs have such counts."""
    totals = [peer.traffic.total for peer in run.peers.values()]
    sent = sum((each.traffic_up for each in totals), BytesByPurpose())
    received = sum((each.traffic_down for each in totals), BytesByPurpose())
    rows = [
        (
            label,
            wording.size(getattr(sent, purpose)),
            f"{getattr(sent, purpose) / sent.total:.1%}",
            wording.size(max(getattr(each.traffic_up, purpose) for each in totals)),
            wording.size(getattr(received, purpose)),
        )
        for purpose, label in (PURPOSES.items() if sent.total else ())
    ]
    caption = (
        "The sum of these logs, from joining to leaving, without TCP and IP headers. The rest is "
        "encryption, handshakes, probes of the uplink, sums, and data relayed for other members."
    )
    heads = ("purpose", "sent", "share", "most by one peer", "received")
    return Table("Traffic by purpose", heads, rows, caption)


def _settings(run: RunHistory) -> Table:
    joined = [peer for peer in run.peers.values() if peer.peer]
    labels: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for peer in joined:
        for setting in peer.joined.settings.items():
            labels[setting].append(peer.label)
    rows = [
        (
            *setting,
            "all" if len(where) == len(joined) and not run.lacks_logs else wording.named(where),
        )
        for setting, where in sorted(labels.items())
    ]
    return Table("Settings that differ from the defaults", ("key", "value", "peers"), rows)
