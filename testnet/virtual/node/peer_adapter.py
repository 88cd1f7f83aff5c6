"""Connects the peer's modules to a node's threads, sockets and processor.

This replaces names in those modules, and only in the processes of a virtual fleet. So every other
peer runs without a check or an indirection for it.
"""

import errno
import itertools
import os
import socket
import sys
import time
from collections.abc import Callable
from functools import partial
from types import FrameType, SimpleNamespace
from typing import Any, NoReturn

import trio

from p2pfl_torrent.cli import live_view
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.overlay import addresses, identify, identity, isolation
from p2pfl_torrent.overlay.connection import ciphers
from p2pfl_torrent.overlay.connection.tcp_transport import ExactTcpStream
from p2pfl_torrent.overlay.reach import punch_port
from p2pfl_torrent.peer import bootstrap_node
from p2pfl_torrent.system import sockets as system_sockets
from testnet.virtual.node import task_order, threads, trio_run
from testnet.virtual.node.coding_costs import charge_coding
from testnet.virtual.node.processor import Processor
from testnet.virtual.node.sockets import FIRST_DESCRIPTOR, Sockets, os_error, socket_calls

# isort: split
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.tools.timed_cache import base_timed_cache

AGENT = "p2pfl_torrent/0.2.20200101000000+g0000000"  # the length of the real one varies
PROGRESS_INTERVAL = 2.0  # seconds; a copy's progress goes to a file, which needs no animation
NO_ASYNC_PEER = "A virtual fleet cannot run AsyncPeer: use Peer, or another --backend."
NO_RANKS = (
    "A virtual fleet cannot run a site with several ranks, since its clock follows one process: "
    "start the program with one rank, or use another --backend."
)

THREADING = SimpleNamespace(Thread=threads.Thread, Lock=threads.Lock, Event=threads.Event)


def replace(owner: object, name: str, value: object) -> None:
    """Set an attribute; AttributeError if it does not exist, as after it was renamed."""
    getattr(owner, name)
    setattr(owner, name, value)


def adapt_network(sockets: Sockets, seed: str, *, has_firewall: bool) -> None:
    """Adapt what every node needs, also the bootstrap node."""
    task_order.install(seed, trio_run.before_batch)
    isolation.rng.seed(f"{seed} libp2p")
    _adapt_trio(sockets)
    _adapt_socket_calls(sockets)
    _adapt_interfaces(sockets.address, has_firewall=has_firewall)
    replace(bootstrap_node, "trio", _trio_with(sockets))
    replace(base_timed_cache, "threading", THREADING)
    replace(ciphers, "aes_is_fast", lambda: True)  # a measurement
    replace(identify, "AGENT", AGENT)
    replace(identity, "_refuses_virtual_keys", False)
    for name in ("fsync", "fdatasync"):  # no fault of a fleet loses what the kernel has
        if hasattr(os, name):
            replace(os, name, lambda descriptor: None)
    # Peers iterate over sets of these objects, whose order would depend on addresses in memory.
    numbers = itertools.count()

    def numbered_hash(instance: object) -> int:
        return int(instance.__dict__.setdefault("_hash", next(numbers)))

    for kind in (NetStream, SwarmConn, ExactTcpStream):
        replace(kind, "__hash__", numbered_hash)


def adapt_training(sockets: Sockets, processor: Processor) -> None:
    """Adapt what only the members of a swarm have."""
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    from p2pfl_torrent.learning.demo.sgd import SGD
    from p2pfl_torrent.peer import (
        async_peer,
        base_peer,
        peer_runner,
        progress_output,
    )
    from p2pfl_torrent.peer.agreement import call as agree_call
    from p2pfl_torrent.peer.model import network_thread, program_sensor
    from p2pfl_torrent.peer.node import site_key

    for module in (agree_call, network_thread, progress_output, live_view):
        replace(module, "threading", THREADING)
    for module in (agree_call, network_thread):
        replace(module, "trio", _trio_with(sockets))
    replace(progress_output, "INTERVAL", PROGRESS_INTERVAL)
    replace(live_view, "PLAIN_INTERVAL", PROGRESS_INTERVAL)
    replace(peer_runner, "check_arithmetic", lambda: None)  # the server has done that for all
    replace(peer_runner, "install_in_background", lambda *_: None)  # and loaded the kernels
    replace(site_key, "refuse_virtual_state", lambda folder: None)
    replace(async_peer.AsyncPeer, "__init__", _refusal(NO_ASYNC_PEER))
    sensor = program_sensor.ProgramSensor
    replace(base_peer, "ProgramSensor", lambda: sensor(processor_seconds=processor.program_seconds))
    _charge_rounds(base_peer.BasePeer, processor)
    charge_coding(processor)

    def charge_outermost_step(*arguments: object) -> None:
        if not _is_recursive(sys._getframe(1)):  # torch wraps every `step` in the same function
            processor.charge_step()

    # Before the step, since `attach` may exchange right after it.
    register_optimizer_step_pre_hook(charge_outermost_step)
    recipe_step = SGD.step

    def charged_recipe_step(optimizer: SGD) -> None:
        processor.charge_step()
        recipe_step(optimizer)

    replace(SGD, "step", charged_recipe_step)


def _is_recursive(frame: FrameType) -> bool:
    """Return whether a frame's function is also among its callers."""
    caller = frame.f_back
    while caller is not None and caller.f_code is not frame.f_code:
        caller = caller.f_back
    return caller is not None


def adapt_logs(date: Callable[[], float], processor: Processor, *, will_be_killed: bool) -> None:
    """Write a peer's logs with the simulation's date, even if that of its device is wrong."""
    from p2pfl_torrent.peer import peer_runner
    from p2pfl_torrent.peer.agreement import meeting_log
    from p2pfl_torrent.peer.node import event_feed
    from p2pfl_torrent.peer.outputs import site_tracker
    from p2pfl_torrent.runlog import resource_samples
    from testnet.virtual.node import run_log

    record_run = partial(run_log.record_run, processor=processor, will_be_killed=will_be_killed)
    for module in (peer_runner, meeting_log):
        replace(module, "record_run", record_run)
    for module in (event_feed, resource_samples, site_tracker):
        replace(module, "time", SimpleNamespace(**{**vars(time), "time": date}))


def _refusal(message: str) -> Callable[..., NoReturn]:
    def refuse(*arguments: object, **options: object) -> NoReturn:
        raise ConfigError(message)

    return refuse


def _charge_rounds(peer_class: Any, processor: Processor) -> None:
    """Wrap the first step of an exchange, and those that load weights.

    A wrapper around ``Peer.exchange`` itself would be named in warnings, in place of the program.
    """
    score_if_due = peer_class._score_if_due

    def end_training(peer: Any) -> Any:
        if peer.is_drawn:
            processor.charge_round()
        return score_if_due(peer)

    def then_training(load: Callable[..., Any]) -> Callable[..., Any]:
        def load_and_begin(*arguments: Any) -> Any:
            result = load(*arguments)
            processor.begin_round()
            return result

        return load_and_begin

    replace(peer_class, "_score_if_due", end_training)
    for name in ("_load_start", "_apply_result"):
        replace(peer_class, name, then_training(getattr(peer_class, name)))


def _trio_with(sockets: Sockets) -> SimpleNamespace:
    """Return a stand-in for the module ``trio`` whose ``run`` is virtual. The user's stays real."""

    def run(function: Callable[..., Any], *arguments: Any) -> Any:
        ranks = sys.modules.get("torch.distributed")
        if ranks and ranks.is_available() and ranks.is_initialized() and ranks.get_world_size() > 1:
            raise ConfigError(NO_RANKS)
        return trio_run.TrioRun().run(sockets, function, *arguments)

    return SimpleNamespace(**{**vars(trio), "run": run})


def _adapt_trio(sockets: Sockets) -> None:
    real_pair = trio.socket.socketpair
    real_wait_readable = trio.lowlevel.wait_readable
    real_wait_writable = trio.lowlevel.wait_writable

    def is_virtual(descriptor: Any) -> bool:
        return isinstance(descriptor, int) and not 0 <= descriptor < FIRST_DESCRIPTOR

    def pair(*arguments: Any) -> Any:
        return sockets.pair() if trio_run.is_in_run() else real_pair(*arguments)

    def wait_readable(descriptor: Any) -> Any:
        if is_virtual(descriptor):
            return sockets.find(descriptor).wait_readable()
        return real_wait_readable(descriptor)

    def wait_writable(descriptor: Any) -> Any:
        if is_virtual(descriptor):
            return sockets.find(descriptor).wait_writable()
        return real_wait_writable(descriptor)

    replace(trio, "sleep", trio_run.sleep)
    replace(trio.socket, "socketpair", pair)
    replace(trio.lowlevel, "wait_readable", wait_readable)
    replace(trio.lowlevel, "wait_writable", wait_writable)
    replace(trio.lowlevel.TrioToken, "run_sync_soon", trio_run.run_sync_soon)
    replace(trio.to_thread, "run_sync", trio_run.to_thread)
    replace(trio.from_thread, "run", trio_run.from_thread)
    replace(trio.from_thread, "run_sync", trio_run.from_thread_sync)


def _adapt_socket_calls(sockets: Sockets) -> None:
    def refuse_real_port(*arguments: object) -> NoReturn:
        raise os_error(errno.EADDRNOTAVAIL)

    for name, function in socket_calls(sockets.find).items():
        replace(system_sockets, name, function)
    replace(punch_port, "bind_shared", refuse_real_port)


def _adapt_interfaces(address: str, *, has_firewall: bool) -> None:
    """Give the node one interface. Behind a firewall, it is alone in its subnet.

    A peer tests whether it can be dialled only if the bootstrap node is in another subnet.
    """
    netmask = "255.255.255.255" if has_firewall else "255.255.0.0"
    own = SimpleNamespace(family=socket.AF_INET, address=address, netmask=netmask)
    replace(addresses, "psutil", SimpleNamespace(net_if_addrs=lambda: {"eth0": [own]}))
