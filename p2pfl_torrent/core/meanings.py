"""The entries of ``Terms.compared`` that state what a model's inputs and outputs mean."""

from __future__ import annotations

Compared = tuple[tuple[str, str], ...]

DECLARED = "same: "  # begins the subject of an entry of the argument ``same``
FROM_MODEL = "the model's "  # begins the subject of labels that were found in the model


def is_meaning(subject: str) -> bool:
    """Whether a subject is about meanings, and not about frozen weights or adapters."""
    return subject.startswith((DECLARED, FROM_MODEL))


def adopt_meanings(ours: Compared, theirs: Compared) -> Compared:
    """Return this peer's entries as they are compared with those of an existing swarm.

    Meanings that the swarm began without are dropped, and labels that only the swarm's model has
    are added. What the swarm has declared in ``same``, this peer must declare too.
    """
    swarm = dict(theirs)
    adopted = {subject: value for subject, value in theirs if subject.startswith(FROM_MODEL)}
    adopted |= {each: value for each, value in ours if each in swarm or not is_meaning(each)}
    return theirs if adopted == swarm else tuple(adopted.items())


def not_compared(ours: Compared, theirs: Compared) -> list[str]:
    """Return the names in this peer's ``same`` that a swarm began without."""
    subjects = sorted(dict(ours).keys() - dict(theirs).keys())
    return [each.removeprefix(DECLARED) for each in subjects if each.startswith(DECLARED)]
