"""From whom a checker gets the files that the lead has taken."""

from p2pfl_torrent.core.adaptation.lead_rules import REGULAR, Candidate
from p2pfl_torrent.core.adaptation.uplink_rules import LEAST_CHANGE

FAST_UPLINK_RATIO = 2.0  # times the median; such a member can send more than its own update
MAX_SPARE_SECONDS = 10.0  # for which only a lead is asked for a file that its owner has too


def has_spare_uplink(lead: Candidate) -> bool:
    """Whether a lead forwards each layer as it arrives. Others do so once they have collected."""
    return lead.weight >= FAST_UPLINK_RATIO


def sends_own_copies(owner: Candidate, lead: Candidate) -> bool:
    """Whether a checker requests a file from its owner first, and not from the lead.

    The copies then use all connections, and are ahead of the averages on each. So they are checked
    while the averages spread.
    """
    return owner.tier == REGULAR and LEAST_CHANGE * owner.weight >= lead.weight


def seconds_without_owner(grace_period: float) -> float:
    """Return for how long a checker spares an owner, whose uplink may be slow."""
    return min(MAX_SPARE_SECONDS, grace_period / 2)
