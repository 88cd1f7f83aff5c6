"""The entries of ``Terms.compared`` that state what a model's inputs and outputs mean."""

from collections.abc import Iterable, Mapping

Compared = tuple[tuple[str, str], ...]

DECLARED = "same: "  # begins the subject of an entry of the argument ``same``
FROM_MODEL = "the model's "  # begins the subject of labels that were found in the model
# Begins the subject of a checksum that only serves to name a frozen tensor in a refusal. It is
# adopted like a label.
FROZEN_HINT = f"{FROM_MODEL}frozen "
# The subject of a hex number whose bit i is set if the i-th frozen tensor by name is exchanged,
# because it comes from the previous run.
INHERITED = f"{FROM_MODEL}inherited tensors"
LAYER = f"{FROM_MODEL}layer "  # begins the subject of a single layer, in stored runs
# Begins a subject that goes on with a class and its settings. The value has a tag for each layer.
LAYERS = f"{FROM_MODEL}layers "
TAG_LENGTH = 3  # characters
EXTRA_STATE_OF = f"{FROM_MODEL}state "  # begins the subject of a hash of ``get_extra_state``
DATA_CLASSES = "training set's class_to_idx"  # the name of the labels that a callback has found
OF_ADAPTER = " of the adapter "  # stands between a setting's key and its adapter's name
AGREED = "the result of agree"  # the subject of its hash, which no peer adopts or drops

START_AGAIN = (
    "To agree and train anew, use `p2pfl-torrent next --fresh`, or new state directories if you "
    "have no files from init."
)


def is_meaning(subject: str) -> bool:
    """Whether a subject is about meanings, and not about frozen weights or adapters."""
    return subject.startswith((DECLARED, FROM_MODEL))


def adopt_meanings(ours: Compared, theirs: Compared) -> Compared:
    """Return this peer's entries as they are compared with those of an existing swarm.

    Meanings that the swarm began without are dropped, and labels that only the swarm's model has
    are added. What the swarm has declared in ``same``, this peer must declare too. The
    settings of an adapter that is private at this peer are added, since stored runs list them.
    """
    swarm = dict(theirs)
    adopted = {subject: value for subject, value in theirs if subject.startswith(FROM_MODEL)}
    adopted |= {each: swarm[each] for each in settings_of_other_adapters(swarm, dict(ours))}
    binding = (entry for entry in ours if not entry[0].startswith((FROZEN_HINT, LAYERS)))
    if other_layers(dict(ours), swarm):
        adopted |= {each: value for each, value in ours if each.startswith(LAYERS)}
    adopted |= {each: value for each, value in binding if each in swarm or not is_meaning(each)}
    return theirs if adopted == swarm else tuple(adopted.items())


def other_layers(ours: Mapping[str, str], theirs: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Return both descriptions of each layer that two sites have, and that differs, by its tag."""
    here = _layers_by_tag(ours)
    there = _layers_by_tag(theirs)
    differing = (tag for tag in here if tag in there and here[tag].isdisjoint(there[tag]))
    return {tag: (min(here[tag]), min(there[tag])) for tag in differing}


def _layers_by_tag(entries: Mapping[str, str]) -> dict[str, set[str]]:
    """Return a set for each tag, since two layers may happen to have the same one."""
    found: dict[str, set[str]] = {}
    for subject, tags in entries.items():
        for begin in range(0, len(tags), TAG_LENGTH) if subject.startswith(LAYERS) else ():
            found.setdefault(tags[begin : begin + TAG_LENGTH], set()).add(subject[len(LAYERS) :])
    return found


def settings_of_other_adapters(subjects: Iterable[str], known: Iterable[str]) -> list[str]:
    """Return the subjects about adapters of which ``known`` has no setting."""
    names = {name for each in known if (name := _adapter_in(each))}

    def is_known(name: str) -> bool:  # a long subject is cut off within the name
        return any(each.startswith(name) or name.startswith(each) for each in names)

    return [each for each in subjects if (name := _adapter_in(each)) and not is_known(name)]


def _adapter_in(subject: str) -> str:
    return "" if is_meaning(subject) else subject.partition(OF_ADAPTER)[2]


def without_extra_state(compared: Compared) -> Compared:
    """Return the entries without the extra state, which training may have changed."""
    return tuple(entry for entry in compared if not entry[0].startswith(EXTRA_STATE_OF))


def not_compared(ours: Compared, theirs: Compared) -> list[str]:
    """Return the names in this peer's ``same`` that a swarm began without."""
    subjects = sorted(dict(ours).keys() - dict(theirs).keys())
    return [each.removeprefix(DECLARED) for each in subjects if each.startswith(DECLARED)]
