"""Turns a fork of the server into a node of a virtual fleet."""

import os
import signal
import socket
import sys

from testnet.processes.fork_exit import ForkExit
from testnet.virtual import stack_dump
from testnet.virtual.messages import (
    Channel,
    NodeRequest,
    Resume,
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
from testnet.virtual.node.system_calls import EPOCH, SystemCalls
from testnet.virtual.node.trio_run import current_run


def become_node(
    request: NodeRequest, end: socket.socket, calls: SystemCalls, ending: ForkExit
) -> None:
    """Put this process on virtual time, and wait for its first turn."""
    scheduler = Scheduler(Channel(end, Turn | Resume), request.delay, calls.locks.held)
    processor = Processor(scheduler, request.cores, request.step_time, request.round_time)
    sockets = Sockets(
        scheduler, request.address, request.process, current_run, processor.charge_message
    )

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
    calls.configure(request.seed, request.real_clock)
    peer_adapter.adapt_network(sockets, request.seed, has_firewall=request.has_firewall)
    if request.is_member:
        peer_adapter.adapt_logs(
            lambda: EPOCH + scheduler.now, processor, will_be_killed=request.will_be_killed
        )
        peer_adapter.adapt_training(sockets, processor)
    if (torch := sys.modules.get("torch")) is not None:
        torch.set_num_threads(int(os.environ["OMP_NUM_THREADS"]))
    stack_dump.enable()
    os.register_at_fork(after_in_child=return_to_real_time)
    ending.before_exit = finish
    scheduler.sleep(scheduler.main, 0.0)
