"""Delays and loses packets between containers if the kernel has no netem.

Packets on the run's bridge are passed to ``testnet.network.queue``, a tagged process on this
machine.
"""

import hashlib
import shlex
import signal
import sys
from pathlib import Path

from testnet.backends import containers as made
from testnet.network import queue
from testnet.network.command import run_command
from testnet.plans.plan import LinkShape, Plan
from testnet.processes import process_tags
from testnet.testnet_errors import BackendError

QUEUE_NODE = "queue"
CHAIN = "DOCKER-USER"  # the engine's chain for rules of others
NUMBERS = range(20_000, 60_000)  # of queues: high enough not to meet manually chosen ones

IPTABLES = ("iptables", "--wait", "10")


def remove_rules(run: str) -> None:
    """Remove the rules that pass a run's packets to its queue.

    Raises:
        BackendError: the system refused.
    """
    for rule in rules(run):
        run_command([*IPTABLES, "-D", *rule])


def rules(run: str) -> list[list[str]]:
    """Return the rules that pass a run's packets to its queue, as arguments of iptables."""
    try:
        shown = run_command([*IPTABLES, "-S", CHAIN])
    except BackendError:
        return []  # no such chain, or no permission: then there are no rules of ours
    found = map(shlex.split, shown.splitlines())
    return [words[1:] for words in found if _comment(run) in words]


def _comment(run: str) -> str:
    return f"p2pfl-testnet {run}"


class ContainerQueue:
    """The queue for the packets of a run's bridge.

    Args:
        directory: for the table of delays and the queue's log.
    """

    def __init__(self, plan: Plan, directory: Path) -> None:
        self._plan = plan
        self._directory = directory

    def begin(self) -> None:
        """Start the queue, and pass it all packets on the bridge. Without it, no packets pass.

        Raises:
            BackendError: it does not start.
        """
        with queue.edit_table(self._file) as table:
            table.clear()
            for peer in self._plan.peers:
                table[peer.address] = (peer.link.delay, peer.link.loss)
        bridge = made.network(self._plan)[2]
        bridged = Path(f"/sys/class/net/{bridge}/bridge/nf_call_iptables")
        try:
            bridged.write_text("1")  # some machines set this for all bridges
        except OSError as error:
            raise BackendError(
                f"Packets on {bridge} cannot be delayed, since they do not pass this machine's "
                f"iptables ({error.strerror}): load the module br_netfilter."
            ) from error
        self._start()
        rule = ["-i", bridge, "-o", bridge, "-m", "comment", "--comment", _comment(self._plan.key)]
        target = ["-j", "NFQUEUE", "--queue-num", str(self._number)]
        run_command([*IPTABLES, "-I", CHAIN, *rule, *target])

    def change(self, address: str, link: LinkShape) -> None:
        """Change the delay and loss of an address."""
        with queue.edit_table(self._file) as table:
            table[address] = (link.delay, link.loss)
        for process in self.processes():
            process_tags.send_signal(process, signal.SIGHUP)

    def processes(self) -> list[process_tags.TaggedProcess]:
        """Return the queue's processes; none if it was never started.

        Raises:
            BackendError: the queue has died, so that no packets pass.
        """
        found = process_tags.find_processes(self._plan.key, [QUEUE_NODE])
        if not found and rules(self._plan.key):
            raise BackendError(
                f"The queue of run {self._plan.run} has died, so that no packets pass any more: "
                f"end the run and start it again (see {self._log})."
            )
        return found

    @property
    def _number(self) -> int:
        digest = hashlib.sha256(self._plan.key.encode()).digest()
        return NUMBERS[int.from_bytes(digest[:4], "big") % len(NUMBERS)]

    @property
    def _log(self) -> Path:
        return self._directory / ".queue.log"

    @property
    def _file(self) -> Path:
        return self._directory / ".delays.json"

    def _start(self) -> None:
        program = [sys.executable, "-m", "testnet.network.queue"]
        arguments = ["--queue", str(self._number), "--seed", str(self._plan.seed), str(self._file)]
        command = [*program, *arguments]
        process_tags.start(self._plan.key, QUEUE_NODE, command, self._log, ready=queue.READY)
