"""Turns a fork of the server into a node of a virtual fleet."""

from __future__ import annotations

import atexit
import os
import random
import signal
import socket
import sys

from testnet.virtual.messages import (
    Channel,
    NodeRequest,
    SetClockOffset,
    SetCores,
    Terminate,
    ToNode,
    Turn,
)
from testnet.virtual.node import peer_adapter
from testnet.virtual.node.processor import Processor
from testnet.virtual.node.scheduler import Scheduler, strands
from testnet.virtual.node.sockets import Sockets
from testnet.virtual.node.system_calls import SystemCalls


def become_node(request: NodeRequest, end: socket.socket, calls: SystemCalls) -> None:
    """Put this process on virtual time, and wait for its first turn."""
    scheduler = Scheduler(Channel(end, Turn), request.delay)
    processor = Processor(scheduler, request.cores, request.step_time, request.round_time)
    sockets = Sockets(scheduler, processor, request.address, request.process)

    def deliver(message: ToNode) -> None:
        if isinstance(message, SetCores):
            processor.set_cores(message.cores)
        elif isinstance(message, SetClockOffset):
            calls.date_offset = message.seconds
        elif isinstance(message, Terminate):
            scheduler.main.signal = signal.SIGTERM
            scheduler.wake(scheduler.main)
        else:
            sockets.deliver(message)

    def return_to_real_time() -> None:
        """Let a forked child, such as a loader's worker, run as it would outside the fleet."""
        strands.clear()
        end.close()

    def finish() -> None:
        if strands:
            scheduler.finish()

    scheduler.deliver = deliver
    calls.seed = request.seed
    peer_adapter.adapt_network(sockets, request.seed, has_firewall=request.has_firewall)
    if request.is_member:
        peer_adapter.adapt_training(sockets, processor)
    _seed_program(request.seed)
    os.register_at_fork(after_in_child=return_to_real_time)
    atexit.register(finish)  # before the program's handlers, and so called after them
    scheduler.sleep(scheduler.main, 0.0)


def _seed_program(seed: str) -> None:
    """Seed the generators that a program may use without seeding them."""
    random.seed(f"{seed} program")
    number = random.getrandbits(32)
    if (numpy := sys.modules.get("numpy")) is not None:
        numpy.random.seed(number)
    if (torch := sys.modules.get("torch")) is not None:
        torch.manual_seed(number)
        torch.set_num_threads(int(os.environ["OMP_NUM_THREADS"]))
