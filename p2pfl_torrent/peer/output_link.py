"""What the schedules of `attach` and the callbacks print, advise and report through a peer."""

from p2pfl_torrent.core.program.advice import Advice
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.weight_sample import WeightSample
from p2pfl_torrent.peer.outputs.error_output import note_farewell
from p2pfl_torrent.peer.outputs.replaced_model import ReplacementWatch
from p2pfl_torrent.peer.outputs.user_warnings import UserWarnings
from p2pfl_torrent.peer.site_parts import SiteParts


class OutputLink:
    """A schedule's access to what its site prints and reports. Not for users' programs.

    Only rank 0 has output, so no call waits for another rank.

    Args:
        parts: None at ranks other than 0.

    Attributes:
        result_warnings: what the program's last line repeats. Only rank 0 prints it.
    """

    def __init__(self, parts: SiteParts | None) -> None:
        self._parts = parts
        self._reports: list[RoundReport] = []
        warnings = UserWarnings() if parts is None else parts.feed.warnings
        self.result_warnings = warnings.about_result

    def begin(self, advice: Advice, reports: list[RoundReport]) -> None:
        """Take a schedule's phrases, and its list of reports for ``correct_report``."""
        self._reports = reports
        self.set_advice(advice)

    def set_advice(self, advice: Advice) -> None:
        """Word the peer's advice with these phrases from now on."""
        if self._parts is not None:
            self._parts.feed.set_advice(advice)

    def watch_final_model(self, model: Module) -> ReplacementWatch | None:
        """Begin to watch the model, once the peer has left; None where nothing is printed."""
        parts = self._parts
        if parts is None or not (parts.output.is_on and parts.runner.config.bittorrent.enable):
            return None
        spec = parts.model.spec
        trained = {each.name for each in spec.tensors}.difference(spec.frozen)
        return ReplacementWatch(WeightSample(model, trained).is_changed, self.result_warnings)

    def print(self, text: str) -> None:
        """Print a line at rank 0, if progress is shown."""
        if self._parts is not None:
            self._parts.output.print(text)

    def note_farewell(self, sentences: str) -> None:
        """Replace what the program's last line says of a site that has left early."""
        if self._parts is not None:
            note_farewell(sentences)

    def describe_corrections(self) -> list[str]:
        """As ``LocalModel.describe_corrections``; nothing at a further rank."""
        return [] if self._parts is None else self._parts.model.describe_corrections()

    def hold_reports(self, *, is_on: bool) -> None:
        """Choose whether a report without scores waits for ``release_report``."""
        if self._parts is not None:
            self._parts.member.hold_reports(is_on=is_on)

    def release_report(self, report: RoundReport) -> None:
        """Print and log the last report, with the scores that it has by now."""
        if self._parts is not None:
            member = self._parts.member
            self._parts.runner.call_soon(member.reports.release, report)
            self._parts.output.show_round(report, is_complete=True)

    def correct_report(self, adopted: RoundReport | None) -> None:
        """Replace the last report with ``Departure.adopted``, if it is of that round."""
        if adopted is not None and self._reports and self._reports[-1].round == adopted.round:
            self._reports[-1] = adopted
