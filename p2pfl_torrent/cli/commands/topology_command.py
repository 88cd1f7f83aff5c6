"""``p2pfl-torrent topology``: shows the overlay of a configuration without running any peer."""

from argparse import Namespace
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from rich.console import Console

from p2pfl_torrent.cli.command_output import check_writable, progress_stream, write_json
from p2pfl_torrent.cli.custom_graph import GraphChanges, find_changes
from p2pfl_torrent.cli.demo_swarm import topology_name
from p2pfl_torrent.cli.exchange_estimate import (
    ExchangeEstimate,
    estimate_exchange,
    updates_received,
)
from p2pfl_torrent.cli.needed_link import NeededLink, estimate_needed_link
from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.membership.overlay_topology import (
    diameter,
    neighbours,
    overlay_seed,
    topology_of_round,
)
from p2pfl_torrent.core.membership.registered_topologies import is_registered
from p2pfl_torrent.core.membership.roster import first_roster
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.extras import install_command
from p2pfl_torrent.runlog.graph_layout import Edge, Point
from p2pfl_torrent.runlog.view.canvas import Canvas, node_positions
from p2pfl_torrent.runlog.view.display import create_console
from p2pfl_torrent.wording import printable

MAX_DRAWN = 40  # peers; a drawing or list of more cannot be read in a terminal
DRAWING_LINES = 22  # height of the drawing, which leaves space for some text in a terminal
INCHES, DPI = 6.0, 160


class DrawingError(P2PFLError):
    """The picture cannot be drawn; the text says why."""


@dataclass(frozen=True, slots=True)
class OverlayGraph:
    """An overlay. Peers are numbered from 1 in the order of joining.

    Attributes:
        farthest: most hops between any two peers.
        models_received: by the peer with the most neighbours in a round, in sizes of an update.
        exchange: how long a round's exchange takes on the slowest link; None if not known.
        sites: the names of the sites by their numbers, if the configuration determines these.
        changes: how the overlay differs from a custom graph.
        needed_link: for the deadline; None without one, or if the model's size is not given.
    """

    form: str
    peers: int
    links: int
    farthest: int
    neighbours: Mapping[int, Sequence[int]]
    models_received: float = 0.0
    exchange: ExchangeEstimate | None = None
    sites: Mapping[int, str] = field(default_factory=dict)
    changes: GraphChanges = field(default_factory=GraphChanges)
    needed_link: NeededLink | None = None


def run(arguments: Namespace) -> int:
    """Print the neighbours of each peer, and draw the overlay if asked to."""
    check_writable(arguments.json)
    check_writable(arguments.png)
    config = PeerConfig.load(*arguments.config)
    if arguments.peers:
        config = config.with_values(federate__client_num=arguments.peers)
    overlay = build_overlay(config, arguments.round)
    megabytes = arguments.model_size
    needed = estimate_needed_link(config, overlay.neighbours, megabytes) if megabytes else None
    exchange = None
    if needed is None or arguments.rate or config.storage.run_dir:
        exchange = estimate_exchange(config, overlay.neighbours, megabytes, arguments.rate)
    received = updates_received(config, overlay.neighbours)
    overlay = replace(overlay, models_received=received, exchange=exchange, needed_link=needed)
    console = create_console(progress_stream(arguments.json))
    if arguments.show:
        _draw(console, overlay)
    for line in _description(overlay, config, arguments.round):
        console.print(line, markup=False, soft_wrap=True)
    if arguments.png:
        save_png(overlay, Path(arguments.png))
    write_json(arguments.json, overlay)
    return 0


def build_overlay(config: PeerConfig, round: int) -> OverlayGraph:
    """Return the overlay of a round with ``client_num`` peers.

    Meshes, rings, trees and groups depend on the PeerIds. Unless the configuration lists them,
    numbers are used instead, so each peer's position is only an example.
    """
    seed = config.swarm.seed
    terms = topology_of_round(config.topology_terms(), seed, round, config.federate.client_num)
    roster = _known_roster(config) or [
        PeerId(str(n + 1)) for n in range(config.federate.client_num)
    ]
    found = neighbours(roster, terms, overlay_seed(seed, terms, round))
    number = {peer: place for place, peer in enumerate(roster, 1)}
    by_number = {number[peer]: sorted(number[other] for other in found[peer]) for peer in roster}
    names = SiteNames(config).by_id
    return OverlayGraph(
        topology_name(config),
        len(roster),
        sum(map(len, found.values())) // 2,
        diameter(found),
        by_number,
        sites={number[peer]: names[peer] for peer in roster if peer in names},
        changes=find_changes(terms, by_number),
    )


def _known_roster(config: PeerConfig) -> list[PeerId]:
    """Return the PeerIds in the order of their numbers; none unless all are known."""
    if config.topology.members:
        return [PeerId(member) for member in config.topology.members]
    if len(config.swarm.sites) != config.federate.client_num:
        return []
    return first_roster(map(PeerId, config.swarm.sites.values()), config.swarm.seed)


def _description(overlay: OverlayGraph, config: PeerConfig, round: int) -> Iterable[str]:
    counts = sorted(map(len, overlay.neighbours.values()))
    each = str(counts[0]) if counts[0] == counts[-1] else f"{counts[0]} to {counts[-1]}"
    when = f" in round {round}" if config.topology.redraw else ""
    summary = (
        f"{overlay.form}{when}: {overlay.peers} peers, {overlay.links} links, {each} for each "
        f"peer; at most {overlay.farthest} {'hop' if overlay.farthest == 1 else 'hops'} apart."
    )
    yield f"{summary} {overlay.changes.describe_made_mutual()}".rstrip()
    graph = "The graph" if is_registered(config.topology_type()) else "topology.custom_graph"
    if added := overlay.changes.describe_added(graph, is_example=not _known_roster(config)):
        yield added
    if overlay.exchange is not None:
        yield str(overlay.exchange)
    if overlay.needed_link is not None:
        yield str(overlay.needed_link)
    yield from _describe_positions(overlay, config)
    # Checks and groups add to the cost of committees, by a share that differs from round to round.
    precision = "about" if MODES[config.federate.mode].has_committees else "up to"
    yield (
        f"In the mode {config.federate.mode}, a round costs each peer {precision} "
        f"{overlay.models_received:.3g} times the size of an update to receive, and on average as "
        "much to send."
    )
    if overlay.peers <= MAX_DRAWN:
        for peer, others in overlay.neighbours.items():
            name = f" ({printable(overlay.sites[peer])})" if peer in overlay.sites else ""
            yield f"{peer:>4}{name}: {', '.join(map(str, others))}"
    elif overlay.sites:
        yield "--json lists the number and the neighbours of each site."


def _describe_positions(overlay: OverlayGraph, config: PeerConfig) -> Iterable[str]:
    """Say what the positions of the peers depend on."""
    kind = config.topology_type()
    if not overlay.sites and kind in ("mesh", "ring", "tree", "groups"):
        yield "In a real run, the PeerIds determine each peer's position."
    elif (
        overlay.sites and (kind == "custom" or is_registered(kind)) and not config.topology.members
    ):
        yield (
            "The sites have these numbers while all take part from round 1. To choose the numbers, "
            "and to keep them when a site is late or leaves, list the PeerIds in topology.members."
        )
    elif overlay.sites and kind in ("mesh", "star", "tree", "groups"):
        yield "The sites have these positions if all take part from round 1, and can be dialled."


def _edges(overlay: OverlayGraph) -> list[Edge]:
    return [
        (str(peer), str(other))
        for peer, others in overlay.neighbours.items()
        for other in others
        if peer < other
    ]


def _peer_positions(overlay: OverlayGraph, width: int, height: int) -> Mapping[str, Point]:
    """Return the position of each peer, in dots: a tree has levels below its root."""
    if overlay.form != "tree":
        return node_positions(
            [str(peer) for peer in overlay.neighbours], _edges(overlay), width, height
        )
    levels, seen = [[1]], {1}
    while len(seen) < overlay.peers:
        below = [n for peer in levels[-1] for n in overlay.neighbours[peer] if n not in seen]
        seen.update(below)
        levels.append(below)
    step = (4 * height - 4) / max(1, len(levels) - 1)
    return {
        str(peer): (2 * width * (place + 0.5) / len(level), 1 + step * depth)
        for depth, level in enumerate(levels)
        for place, peer in enumerate(level)
    }


def _draw(console: Console, overlay: OverlayGraph) -> None:
    if overlay.peers > MAX_DRAWN:
        console.print(f"{overlay.peers} peers are too many to draw here: use --png FILE.")
        return
    canvas = Canvas(min(console.width, 100), DRAWING_LINES)
    points = _peer_positions(overlay, canvas.width, canvas.height)
    for a, b in _edges(overlay):
        canvas.draw_edge(points[a], points[b], "dim")
    for peer, point in points.items():
        canvas.write_name(point, peer, "bold")
    for line in canvas.render(dots=not console.options.ascii_only):
        console.print(line)


def save_png(overlay: OverlayGraph, file: Path) -> None:
    """Write a PNG picture of the overlay.

    Raises:
        DrawingError: matplotlib is missing, or the file cannot be written.
    """
    try:
        from matplotlib.figure import Figure
    except ImportError as error:
        raise DrawingError(f"Pictures need matplotlib: {install_command('plots')}.") from error
    figure = Figure(figsize=(INCHES, INCHES), layout="constrained")
    axes = figure.add_subplot()
    axes.set_axis_off()
    axes.set_title(f"{overlay.form}, {overlay.peers} peers")
    points = _peer_positions(overlay, 100, 50)
    small = overlay.peers > MAX_DRAWN
    for a, b in _edges(overlay):
        (x, y), (to_x, to_y) = points[a], points[b]
        axes.plot((x, to_x), (-y, -to_y), color="#8a97a3", linewidth=0.4 if small else 1, zorder=1)
    across, down = zip(*points.values(), strict=True)
    axes.scatter(across, [-y for y in down], s=12 if small else 260, color="#1b6aa8", zorder=2)
    if not small:
        for peer, (x, y) in points.items():
            axes.text(x, -y, peer, color="white", ha="center", va="center_baseline", zorder=3)
    try:
        figure.savefig(file, format="png", dpi=DPI)
    except OSError as error:
        raise DrawingError(f"{file} cannot be written: {error.strerror}.") from error
