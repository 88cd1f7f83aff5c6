"""Forks the nodes of a virtual fleet: ``python -m testnet.virtual.server DESCRIPTOR``.

The nodes share the modules that the server has imported. It answers its launcher on the socket with
this descriptor. When that closes, even because the launcher was killed, it kills all nodes.
"""

import gc
import importlib
import os
import signal
import socket
import sys
from contextlib import suppress

from testnet.virtual.messages import Channel, NodeRequest
from testnet.virtual.node.system_calls import SystemCalls

FOR_ALL = ("testnet.virtual.node.startup", "p2pfl_torrent.cli.commands.bootstrap_command")
FOR_MEMBERS = (
    "p2pfl_torrent.peer.async_peer",
    "p2pfl_torrent.peer.entry_point",
    "p2pfl_torrent.cli.program_copy",
    "testnet.virtual.node.run_log",
)


class Server:
    """Starts a node for each ``NodeRequest``, and ends the node for each process id."""

    def __init__(self, control: socket.socket) -> None:
        self._channel: Channel[NodeRequest | int] = Channel(control, NodeRequest | int)
        self._nodes: set[int] = set()
        self._has_prepared_arithmetic = False

    def serve(self) -> tuple[NodeRequest, socket.socket]:
        """Answer requests. Returns only in a fork, with its request and its end of a channel."""
        try:
            while True:
                request = self._channel.receive()
                if isinstance(request, int):
                    self._channel.send(self._end(request))
                    continue
                self._import_for(request)
                near, far = socket.socketpair()
                if not (pid := os.fork()):
                    self._nodes.clear()
                    self._channel.socket.close()
                    near.close()
                    os.setsid()
                    return request, far
                self._nodes.add(pid)
                far.close()
                with near:
                    socket.send_fds(self._channel.socket, [b"%d" % pid], [near.fileno()])
        except ConnectionError:
            sys.exit()
        finally:
            for pid in list(self._nodes):
                self._end(pid)

    def _end(self, pid: int) -> int:
        """Kill a node and its workers, unless they have ended; return its exit code."""
        self._nodes.remove(pid)
        os.kill(pid, signal.SIGKILL)  # it may have no group yet
        with suppress(ProcessLookupError, PermissionError):  # the latter for a zombie on macOS
            os.killpg(pid, signal.SIGKILL)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    def _import_for(self, request: NodeRequest) -> None:
        gc.disable()  # the imports leave little garbage
        for module in (*FOR_ALL, *(FOR_MEMBERS if request.is_member else ()), *request.imports):
            with suppress(ImportError):  # a node that needs it will report it
                importlib.import_module(module)
        if request.is_member and not self._has_prepared_arithmetic:
            _prepare_arithmetic()
            self._has_prepared_arithmetic = True
        gc.freeze()  # else the garbage collector of a fork would write to every shared page
        gc.enable()


def _prepare_arithmetic() -> None:
    """Do once what each peer would do at its start. With many nodes, kernels pay for any model."""
    from p2pfl_torrent.core.model.kernels import install
    from p2pfl_torrent.core.round.arithmetic_check import check_arithmetic
    from p2pfl_torrent.kernels import loading

    check_arithmetic()
    if loading.has_numba() and not loading.is_switched_off():
        try:
            install(loading.load())
        except loading.KernelError as error:
            print(error, file=sys.stderr)


def _redirect_output(log: str) -> None:
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    os.close(descriptor)


def main() -> None:
    """Serve the launcher, and run a node's module in each fork."""
    calls = SystemCalls()
    calls.install()  # first, since the following modules may keep the functions of `time`
    from testnet.processes.fork_exit import ForkExit
    from testnet.programs import overlays

    ending = ForkExit()
    request, end = Server(socket.socket(fileno=int(sys.argv[1]))).serve()
    from testnet.virtual.node.startup import become_node

    _redirect_output(request.log)
    os.environ.update(request.environment)
    module = request.module
    arguments = request.arguments
    if module == overlays.MODULE:  # which would start a new Python after mounting
        folder, _, module, *arguments = arguments
        overlays.enter(folder)
    become_node(request, end, calls, ending)
    ending.run(module, arguments)


if __name__ == "__main__":
    main()
