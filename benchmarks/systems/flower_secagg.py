"""A server and clients with Flower's SecAgg+: its workflow, its client mod, and its encoding.

The process whose index equals the number of peers is the server. Messages go over plain TCP
connections that are open before the time starts. A deployment's SuperLink, polling and TLS would
add to that, so this is the least that Flower needs. The server sends the model with its request to
train, and the time ends when the server has the average.
"""

from __future__ import annotations

import json
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.client.mod import secaggplus_mod
from flwr.common import Code, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.common.serde import message_from_proto, message_to_proto
from flwr.compat.common import recorddict_compat as compat
from flwr.proto.message_pb2 import Message as ProtoMessage
from flwr.server import LegacyContext
from flwr.server.compat.grid_client_proxy import GridClientProxy
from flwr.server.workflow import SecAggPlusWorkflow
from flwr.server.workflow.constant import MAIN_CONFIGS_RECORD, MAIN_PARAMS_RECORD, Key
from flwr.supercore.task_identity import TaskIdentity

from benchmarks.systems.child import (
    SAMPLES,
    SystemTask,
    keep_stdout,
    print_json,
    read_line,
    read_task,
    run_single_call,
)
from benchmarks.systems.mean import is_mean

STAGES = 4  # of SecAgg+; each is one request to every client
TENSORS = 16
FIRST_NODE = 2  # the server is node 1


def send(link: socket.socket, message: Message) -> None:
    """Send a message, preceded by its length."""
    data = message_to_proto(message).SerializeToString()
    link.sendall(len(data).to_bytes(8, "big"))
    link.sendall(data)


def receive(link: socket.socket) -> Message:
    """Receive a message."""
    size = int.from_bytes(link.recv(8, socket.MSG_WAITALL), "big")
    return message_from_proto(ProtoMessage.FromString(link.recv(size, socket.MSG_WAITALL)))


class SocketGrid:
    """The part of Flower's ``Grid`` that the workflow uses."""

    def __init__(self, links: dict[int, socket.socket]) -> None:
        self._links = links

    def send_and_receive(self, messages: list[Message], timeout: float | None) -> list[Message]:
        """Send each message to its client, and return the replies."""
        with ThreadPoolExecutor(len(messages)) as pool:
            return list(pool.map(self._ask, messages))

    def _ask(self, message: Message) -> Message:
        link = self._links[message.metadata.dst_node_id]
        send(link, message)
        return receive(link)


def context_of(node: int) -> Context:
    """Make this process a node of run 1, and return its empty state."""
    TaskIdentity.run_id, TaskIdentity.node_id, TaskIdentity.task_id = 1, node, node
    return Context(1, node, {}, RecordDict(), {})


def without_delay(link: socket.socket) -> socket.socket:
    """Let a socket send short messages at once."""
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return link


def load_update(task: SystemTask, index: int) -> list[Any]:
    """Return a peer's update as a list of tensors."""
    return np.array_split(np.fromfile(task.update(index), np.float32), TENSORS)


def serve(task: SystemTask) -> None:
    """Run one round as the server, with all clients as neighbours, as in our secure sums."""
    with socket.create_server(("127.0.0.1", 0), backlog=task.peers) as listener:
        print_json(address=listener.getsockname()[1])
        read_line()
        links = {FIRST_NODE + n: without_delay(listener.accept()[0]) for n in range(task.peers)}
    grid, context = SocketGrid(links), LegacyContext(context_of(1))
    for node in links:
        context.client_manager.register(GridClientProxy(node, grid, 1))
    context.state[MAIN_CONFIGS_RECORD] = ConfigRecord({Key.CURRENT_ROUND: 1})
    context.state[MAIN_PARAMS_RECORD] = ArrayRecord(load_update(task, 0))
    workflow = SecAggPlusWorkflow(1.0, 2 * task.peers // 3 + 1, max_weight=SAMPLES)

    def is_right() -> bool:
        average = compat.arrayrecord_to_parameters(context.state[MAIN_PARAMS_RECORD], True)
        return is_mean(task, np.concatenate(parameters_to_ndarrays(average)))

    print_json(ready=True)
    run_single_call(lambda: workflow(grid, context), str, is_right=is_right)
    read_line()


def take_part(task: SystemTask) -> None:
    """Run one round as a client."""
    print_json(address=None)
    link = without_delay(socket.create_connection(("127.0.0.1", json.loads(read_line())[-1])))
    context, update = context_of(FIRST_NODE + task.place), load_update(task, task.place)

    def train(request: Message, _: Context) -> Message:
        result = FitRes(Status(Code.OK, ""), ndarrays_to_parameters(update), SAMPLES, {})
        return Message(compat.fitres_to_recorddict(result, False), reply_to=request)

    def answer_all() -> None:
        for _ in range(STAGES):
            send(link, secaggplus_mod(receive(link), context, train))

    print_json(ready=True)
    run_single_call(answer_all, str)
    read_line()


if __name__ == "__main__":
    keep_stdout()
    own = read_task()
    (serve if own.place == own.peers else take_part)(own)
