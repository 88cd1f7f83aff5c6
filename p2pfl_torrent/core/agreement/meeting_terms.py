"""The terms of the swarm in which sites that agree register at bootstrap nodes."""

import hashlib
import re

from p2pfl_torrent.core.agreement.messages import encode
from p2pfl_torrent.core.terms.admission_terms import OPEN_ADMISSION, AdmissionTerms
from p2pfl_torrent.core.terms.genesis import RoundTerms, Terms, TopologyTerms

_NAME = re.compile("agreement [0-9a-f]{64}")


def is_meeting(terms: Terms) -> bool:
    """Whether these terms are those of a meeting, and not of a run."""
    return _NAME.fullmatch(terms.name) is not None


def meeting_terms(name: str, admission: AdmissionTerms) -> Terms:
    """Return the terms for a run's name and admission.

    Only their name and admission have a meaning. Nodes compare the rest too.
    """
    subject = encode((name, admission.policy, admission.authorities, admission.allowed))
    return Terms(
        name=f"agreement {hashlib.sha256(subject).hexdigest()}",
        mode="swarm",
        aggregator="fedavg",
        seed=0,
        model="",
        layout="",
        topology=TopologyTerms("full", 1, 1, (), ()),
        rounds=RoundTerms(1, 1, 1, 1.0, 1.0, 1.0, 1.0, 1.0, 1, 1, 1),
        # Invitations hold only for the run's name, so a node could not check them here.
        admission=admission if admission.policy == "secret" else OPEN_ADMISSION,
    )
