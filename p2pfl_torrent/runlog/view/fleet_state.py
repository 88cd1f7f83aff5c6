"""The current state of a fleet, whose peers can be killed and restarted by faults."""

from __future__ import annotations

from p2pfl_torrent.runlog.fleet_files import ENDED_EVENT, FleetEvent
from p2pfl_torrent.runlog.view.swarm_state import SwarmState


class FleetState(SwarmState):
    """A swarm with a launcher, which logs faults and the end of the run.

    Attributes:
        has_ended: whether the launcher has logged the end.
    """

    has_ended = False

    @property
    def killed(self) -> set[str]:
        """Peers that were ever killed by a fault."""
        return {label for fault in self.faults if fault.what == "kill" for label in fault.peers}

    def handle_fleet_event(self, event: FleetEvent) -> list[str]:
        """Process an event of the fleet; return the lines that describe it."""
        self.has_ended = self.has_ended or event.what == ENDED_EVENT
        self.handle_fault(event)
        if event.fault and event.ok and event.what in ("kill", "start"):
            for label in event.peers:
                self.peers[label].phase = "killed" if event.what == "kill" else "starting"
        return self.add_lines([event.text] if event.text else [])
