"""Collects `PeerStatistics` from the running components of a peer."""

from collections.abc import Collection, Sequence
from heapq import nlargest
from operator import attrgetter
from typing import Literal

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.key_texts import written_keys
from p2pfl_torrent.core.exchange.exchange_machine import ExchangeMachine
from p2pfl_torrent.core.membership import member_messages
from p2pfl_torrent.core.peer_statistics import (
    MAX_BANS,
    Ban,
    BytesByPurpose,
    NeighbourStatistics,
    PeerStatistics,
    SiteTable,
    UpdateProgress,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record import earlier_runs, sync
from p2pfl_torrent.core.transfer.update_registry import KnownUpdate
from p2pfl_torrent.drivers.edges import Edge
from p2pfl_torrent.drivers.exchange_driver import ExchangeDriver
from p2pfl_torrent.overlay.connection.traffic_meter import TrafficMeter
from p2pfl_torrent.overlay.connection_trimmer import GOSSIP_PREFIXES
from p2pfl_torrent.overlay.parallel.parallel_connections import ParallelConnections
from p2pfl_torrent.protocols import admission_protocol, piece_protocol

# Reports are passed on, so they get no addresses, paths or credentials.
REPORTED_SECTIONS = ("federate.", "topology.", "bittorrent.", "chunk.", "privacy.")


def changed_settings(config: PeerConfig) -> dict[str, str]:
    """Return the given settings for training and exchange that differ from their defaults.

    A time-out changes a run by being set, so it is listed even if it has its default value.
    """
    written = written_keys(config, ())
    return {
        path: str(value) for path, value in written.items() if path.startswith(REPORTED_SECTIONS)
    }


def take_statistics(
    exchange: ExchangeDriver,
    *,
    swarm_id: bytes,
    round: int,
    total_rounds: int,
    phase: str,
    topology: str,
    members: Sequence[PeerId],
    now: float,
    traffic: TrafficMeter,
    parallel: ParallelConnections,
    sites: SiteTable,
    relayed: tuple[int, int] = (0, 0),
    unreachable: Collection[PeerId] = (),
) -> PeerStatistics:
    """Return a snapshot at trio's time ``now``. ``relayed`` are the bytes down and up."""
    machine = exchange.machine
    progress = machine.route.progress()
    deadline = machine.state.clock.deadline if machine.state.clock is not None else None
    edges = [edge for _, edge in sorted(exchange.edges.items())]
    all_edges = [*edges, exchange.removed_edges]
    collected, lacking = _collected(machine) if machine.state.terms.mode == "reduce" else (0, 0)
    if not machine.round_terms.has_deadline:
        deadline = None  # the clock will stand still while anybody works
    return PeerStatistics(
        peer=machine.local,
        swarm=swarm_id.hex(),
        round=round,
        total_rounds=total_rounds,
        phase=phase,
        deadline_in=None if deadline is None else max(0.0, deadline - now),
        members=tuple(members),
        dead=tuple(sorted(machine.state.dead)),
        topology=topology,
        neighbours=tuple(_neighbour(edge, machine, parallel, now) for edge in edges if edge.open),
        progress=tuple(
            _progress(known, machine)
            for known in machine.registry.mergeable(
                machine.round, machine.round_terms.max_staleness
            )
        ),
        completeness=progress.completeness,
        bytes_down=sum(edge.down.payload for edge in all_edges),
        bytes_up=sum(edge.up.payload for edge in all_edges),
        bytes_duplicate=machine.downloader.bytes_duplicate,
        bytes_control_down=sum(edge.down.control for edge in all_edges),
        bytes_control_up=sum(edge.up.control for edge in all_edges),
        requests_sent=machine.downloader.requests_sent,
        blocks_refused=machine.downloader.blocks_refused,
        banned=tuple(nlargest(MAX_BANS, machine.reputation.bans(now), key=_penalty)),
        bytes_relayed_down=relayed[0],
        bytes_relayed_up=relayed[1],
        unreachable=tuple(sorted(unreachable)),
        mode=machine.state.terms.mode,
        waiting_for=tuple(
            peer
            for peer in progress.waiting_for
            if peer != machine.local and machine.registry.find(peer, machine.round) is None
        ),
        bytes_verified=progress.bytes_verified,
        bytes_announced=progress.bytes_announced,
        bytes_collected=collected,
        bytes_to_collect=collected + lacking,
        traffic_down=bytes_by_purpose(traffic, all_edges, "down"),
        traffic_up=bytes_by_purpose(traffic, all_edges, "up"),
        sites=sites,
    )


def _collected(machine: ExchangeMachine) -> tuple[int, int]:
    """Return the bytes of the others' updates of this round that are here, and that are wanted."""
    here = lacking = 0
    for owner in machine.registry.publishers(machine.round):
        known = machine.registry.find(owner, machine.round)
        if known is None or owner == machine.local:
            continue
        entries = known.manifest.entries
        held = sum(entries[file].size for file in known.held)
        missing = sum(entries[file].size for file in known.wanted if file not in known.held)
        begun = min(missing, max(0, machine.picker.bytes_verified(known.manifest.update) - held))
        here, lacking = here + held + begun, lacking + missing - begun
    return here, lacking


def _penalty(ban: Ban) -> tuple[float, PeerId]:
    return ban.penalty, ban.peer


def _neighbour(
    edge: Edge, machine: ExchangeMachine, parallel: ParallelConnections, now: float
) -> NeighbourStatistics:
    return NeighbourStatistics(
        peer=edge.peer,
        connected=edge.open,
        alive=edge.peer in machine.live,
        round=edge.round,
        rate_down=edge.down.rate(now),
        rate_up=edge.up.rate(now),
        bytes_down=edge.down.payload,
        bytes_up=edge.up.payload,
        requests_open=machine.picker.open_requests(edge.peer),
        uploads_queued=machine.uploader.num_queued(edge.peer),
        round_trip=edge.round_trip,
        connections=parallel.num_open(edge.peer),
        most_connections=parallel.most_used(edge.peer),
    )


def _progress(known: KnownUpdate, machine: ExchangeMachine) -> UpdateProgress:
    manifest = known.manifest
    total = manifest.header.payload_bytes
    count = len(manifest.ranks)  # of a progressive update, a chunk's first layer stands for it
    if known.held.complete:
        states, verified = "#" * len(known.held), total
    else:
        states = machine.picker.chunk_states(manifest.update)
        verified = machine.picker.bytes_verified(manifest.update)
    return UpdateProgress(
        owner=manifest.owner,
        round=manifest.round,
        chunks=states[:count],
        available=tuple(machine.downloader.num_holders(manifest.update)[:count]),
        bytes_verified=verified,
        bytes_total=total,
        ranks=manifest.ranks,
    )


def bytes_by_purpose(
    meter: TrafficMeter, edges: Collection[Edge], direction: Literal["down", "up"]
) -> BytesByPurpose:
    """Return the traffic in one direction. The edges tell blocks from other chunk messages."""
    in_direction = attrgetter(direction)

    def bytes_of(*prefixes: str) -> int:
        counts = (count for name, count in meter.protocols.items() if name.startswith(prefixes))
        return sum(map(in_direction, counts))

    blocks = sum(in_direction(edge).payload for edge in edges)
    named = {
        "weights": blocks + bytes_of(piece_protocol.PROTOCOL_ID),
        "announcements": sum(in_direction(edge).control for edge in edges),
        "membership": bytes_of(member_messages.PROTOCOL_ID, admission_protocol.PROTOCOL_ID),
        "record": bytes_of(sync.PROTOCOL_ID, earlier_runs.PROTOCOL_ID),
        "gossip": bytes_of(*GOSSIP_PREFIXES),
    }
    total = in_direction(meter.sockets)
    # Data for a circuit or a WebSocket may still wait in a buffer on its way to the socket.
    other = max(0, total - sum(named.values()))
    return BytesByPurpose(total=total, other=other, **named)
