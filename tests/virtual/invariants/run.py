"""The facts of a run. They come from the programs, the network and the injected faults."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from tests.virtual.cases import FOR_GOOD, Case, Fault
from tests.virtual.exchanges import Exchange
from tests.virtual.partition import Partition
from tests.virtual.sites import Site
from tests.virtual.tasks import Task
from tests.virtual.transfers import Transfers


@dataclass
class Run:
    """A run that is over.

    Attributes:
        wrong_wait: what ``WaitWatch`` has found, which ends a run.
        missed: as in ``Outcome``.
        partition: the case's split, if it has one.
        lost_chunks: the rounds that were open when a disk lost chunks.
        exemptions: as in ``Outcome``. An invariant adds to them.
    """

    case: Case
    sites: Sequence[Site]
    task: Task
    transfers: Transfers
    wrong_wait: str
    logged_errors: list[str]
    missed: list[Fault]
    partition: Partition | None
    lost_chunks: set[int]
    exemptions: dict[str, str] = field(default_factory=dict)

    @property
    def remaining(self) -> list[Site]:
        return [site for site in self.sites if not site.is_gone]

    @property
    def healthy_sites(self) -> list[Site]:
        return [site for site in self.sites if self.case.is_healthy(site.number)]

    @property
    def has_ended(self) -> bool:
        """Whether every remaining site has a final model."""
        return all(site.final for site in self.remaining)

    @property
    def has_faults(self) -> bool:
        """Whether anything but slow links and machines has disturbed it."""
        case = self.case
        is_disturbed = case.blocked or case.cut or case.false_downlink or case.stalled_share
        return bool(is_disturbed or case.split) or any(site.suffered for site in self.sites)

    @property
    def why_impatient(self) -> str:
        """Why a fault may have let a round go on without a site; empty if none may have."""
        kinds = {fault.kind for site in self.sites for fault, _ in site.suffered}
        reasons = {
            "deadline or no patience": kinds and not self.case.is_patient,
            "left for good": kinds.intersection(FOR_GOOD),
            "go-on": any(site.has_gone_on for site in self.sites),
            "long fault": self.case.outlasts_patience,
        }
        return next(filter(reasons.get, reasons), "")

    def site_with(self, key: str) -> Site:
        """Return the site that has or had a PeerId."""
        return next(site for site in self.sites if key in site.keys)

    def check_exchanges(
        self, check: Callable[[Run, Site, Exchange], Iterator[str]]
    ) -> Iterator[str]:
        """Describe what a function finds wrong with any call of ``exchange``."""
        for site in self.sites:
            for call in site.shared_exchanges:
                for problem in check(self, site, call):
                    yield f"{site.name} in round {call.round}: {problem}"
