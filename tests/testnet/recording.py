"""A back end that only records its calls, to test decisions without a real system."""

from collections.abc import Sequence
from pathlib import Path

from testnet.backends import BOOTSTRAP, ProcessSpec, ProcessStatus
from testnet.plans.plan import Limits, LinkShape, Plan
from testnet.testnet_errors import BackendError


class RecordingBackend:
    """All nodes run until they are killed. ``refuses`` names methods that fail."""

    def __init__(self, plan: Plan, run_dir: Path) -> None:
        self.plan = plan
        self.run_dir = run_dir
        self.asked: list[tuple[object, ...]] = []
        self.refuses: set[str] = set()
        self.held: dict[str, Limits] = {}
        self.states = {node.name: ProcessStatus("running") for node in plan.peers}

    def told(self) -> list[tuple[object, ...]]:
        """Return the calls since the last time."""
        found, self.asked = self.asked, []
        return found

    def _note(self, *words: object) -> None:
        if words[0] in self.refuses:
            raise BackendError(f"{words[0]} is refused.")
        self.asked.append(words)

    def build(self) -> None:
        self._note("build")

    def start(self, node: str, process: ProcessSpec) -> None:
        self._note("start", node)
        self.states[node] = ProcessStatus("running")

    def stop(self, nodes: Sequence[str], grace: float) -> None:
        self._note("stop", *nodes)

    def kill(self, node: str) -> None:
        self._note("kill", node)
        self.states[node] = ProcessStatus("exited", -9)

    def freeze(self, node: str) -> None:
        self._note("freeze", node)

    def thaw(self, node: str) -> None:
        self._note("thaw", node)

    def status(self) -> dict[str, ProcessStatus]:
        return {BOOTSTRAP: ProcessStatus("running"), **self.states}

    def shape(self, node: str, link: LinkShape) -> None:
        self._note("shape", node, link.up, link.loss)

    def set_blocked_nodes(self, node: str, others: Sequence[str]) -> None:
        self._note("cut", node, *others)

    def set_limits(self, node: str, limits: Limits) -> None:
        self._note("limit", node, limits.cpus)
        self.held[node] = limits

    def read_limits(self, node: str) -> Limits:
        return self.held.get(node, Limits())

    def run_command(self, node: str, command: Sequence[str], timeout: float) -> str:
        return ""

    def path_in_node(self, path: Path) -> str:
        return str(path)

    def remove(self) -> None:
        self._note("remove")
