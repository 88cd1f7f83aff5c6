"""Compares and records the parts of the user's model that are not exchanged."""

import hashlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import UpdateError
from p2pfl_torrent.core.model.tensors import FROZEN_HASH, Array, ModelSpec
from p2pfl_torrent.core.terms.meanings import (
    FROZEN_HINT,
    INHERITED,
    Compared,
    settings_of_other_adapters,
)
from p2pfl_torrent.core.terms.run_rules import NEW_RUN
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.adapter_settings import adapter_settings, inactive_names
from p2pfl_torrent.learning.export.peft_adapters import AdapterFile, adapter_files
from p2pfl_torrent.learning.export.transformers_models import inner_models
from p2pfl_torrent.learning.frozen_parameters import frozen_names
from p2pfl_torrent.learning.state import (
    STORED_DTYPES,
    Module,
    loss_buffers,
    named_tensors,
    tensor_to_array,
    trainable_names,
)
from p2pfl_torrent.learning.tensor_bytes import checksum, has_values
from p2pfl_torrent.learning.weight_copies import names_in_training
from p2pfl_torrent.peer.model.inherited_tensors import as_entry, from_entry, trained_before
from p2pfl_torrent.peer.model.layer_entries import (
    DIGITS,
    MAX_GROUPS,
    extra_state_entries,
    layer_entries,
)
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.checkpoints import checkpoint_files
from p2pfl_torrent.store.stored_model import load_spec
from p2pfl_torrent.store.unshared_tensors import (
    VERSION,
    StoredAdapter,
    TransformersModel,
    Unshared,
    UnsharedTensor,
    load_unshared,
    save_unshared,
)
from p2pfl_torrent.store.upgrade.model_rules import model_rules
from p2pfl_torrent.wording import some_of

FROZEN_CHANGED = (
    "This site has trained or changed {}, but what was frozen at the start is not exchanged, so "
    "the sites would end with different models. Start a new run at every site with chunk.frozen: "
    "send, or with these tensors in chunk.exclude if they are private."
)
ADDED = (
    "This site now trains {}, which the swarm does not exchange, so the sites would end with "
    "different models. Start a new run in which the model has all layers and adapters before you "
    "create the peer, and list those that are private in chunk.exclude."
)
MAY_BE_ADDED = (
    "The swarm does not exchange {}, so the sites' models will differ if this site trains that. "
    "Add all layers and adapters before you create the peer."
)
GONE = (
    "The frozen tensors {} were removed or renamed at this site, so the peer can no longer check "
    "that the sites have one model. Finish building the model before you create the peer."
)

RunTask = Callable[[str, Sequence[str]], Any]
"""Runs one of ``frozen_tasks``, or "gather", at every rank; the list names tensors."""

# A genesis has no room for all tensors of a large model. New layers and resized embeddings are
# mostly among the first or last names, so these are listed singly, and the others in groups.
AT_EACH_END = 16
MAX_NAME = 80  # characters


class UnsharedPart:
    """The frozen and private tensors of a model.

    Args:
        model: the model that is trained.
        whole: ``model`` or, if that is sharded, ``SpreadModel.whole``.
        inherited: a swarm's entry ``INHERITED``, for a site that lacks the previous run.

    Attributes:
        state_dir: in which ``record`` saves; None until a temporary one is chosen.
        frozen: names of the frozen tensors that are left out.
        is_stored: whether the state directory has a run that this site continues.
        inherited: names of the frozen tensors that have an earlier run's training, and travel.
        own_buffers: names of the losses' class weights, which stay at the site.
        rules: by which the run in the state directory describes its model.
    """

    def __init__(
        self, config: PeerConfig, model: Module, whole: Module, run: RunTask, inherited: str = ""
    ) -> None:
        self._chunk, self._model, self._whole, self._run = config.chunk, model, whole, run
        self.state_dir = Path(config.storage.state_dir) if config.storage.state_dir else None
        self.rules = NEW_RUN if self.state_dir is None else model_rules(self.state_dir)
        frozen = frozen_names(model, inspects_layers=self.rules.inspects_layers)
        stored = _stored_run(self.state_dir)
        self.is_stored = stored is not None or self.rules != NEW_RUN
        self._sent_frozen = None if stored is None else stored.sent_frozen
        if inherited:
            self.inherited = from_entry(inherited, frozen)
        elif stored is not None:
            self.inherited = set(stored.inherited)
        else:
            self.inherited = trained_before(config, frozen if self.rules.inspects_layers else ())
        self.inherited -= {name for name in self.inherited if self._is_excluded(name)}
        self._entry = inherited
        self.frozen: list[str] = []
        if config.chunk.frozen in ("compare", "local"):
            self.frozen = [name for name in frozen if name not in self.inherited]
            if self.inherited and stored is None:  # a stored run's genesis has the entry
                self._entry = as_entry(self.inherited, frozen)
        # A stored run keeps the tensors with which it began.
        self.own_buffers = loss_buffers(model) - _stored_names(self.state_dir)
        self.own_buffers -= set(config.chunk.include)
        self._watched = [name for name in self.frozen if not self._is_excluded(name)]
        self._effective: list[str] = []  # those of the watched tensors that the outputs depend on
        self._checksums: dict[str, str] = {}
        self._settings = adapter_settings(model, self._is_excluded)
        self._trained = trainable_names(model)
        self._known = set(self._trained)

    def _is_excluded(self, name: str) -> bool:
        return any(fnmatchcase(name, pattern) for pattern in self._chunk.exclude)

    def watch(self) -> tuple[tuple[str, str], ...]:
        """Note the values of the frozen tensors, and return ``ModelSpec.compared``."""
        compared = dict(self._settings) if self.frozen else {}
        if self._watched and self._chunk.frozen == "compare":
            task = "hash" if self.rules.inspects_layers else "plain hash"
            compared[FROZEN_HASH] = self._run(task, self._watched)
        if self._watched:
            self._checksums = self._run("watch", self._watched)
            self._effective = self._run("effective", self._watched)
        if FROZEN_HASH in compared:
            compared |= frozen_hints(self._effective_checksums())
        if self._entry:
            compared[INHERITED] = self._entry
        return tuple(compared.items())

    def structure(self, spec: ModelSpec, *, has_layers: bool) -> Compared:
        """Return the entries of ``ModelSpec.compared`` for the shared layers and extra states."""
        shared = _names_in(spec).union(self._watched if self._chunk.frozen == "compare" else ())
        layers = layer_entries(self._model, shared) if has_layers else ()
        return layers + extra_state_entries(self._model, self._is_chosen)

    def _is_chosen(self, name: str) -> bool:
        is_included = any(fnmatchcase(name, pattern) for pattern in self._chunk.include)
        return is_included and not self._is_excluded(name)

    def _effective_checksums(self) -> dict[str, str]:
        return {name: self._checksums[name] for name in self._effective if name in self._checksums}

    def _sent_checksums(self, names: Iterable[str]) -> dict[str, str]:
        state = named_tensors(self._whole)
        return {name: checksum(state[name]) for name in sorted(names)}

    def changes_since(self, previous: Unshared, spec: ModelSpec) -> Iterator[str]:
        """Yield how the model differs from an earlier run's in what that run does not hand on."""
        before = {tensor.name: tensor.checksum for tensor in previous.tensors}
        sent = [name for name in spec.frozen if before.get(name)]
        before |= previous.sent_frozen
        now = self._effective_checksums() | self._sent_checksums(self._run("effective", sent))
        changed = {name for name, value in now.items() if (before.get(name) or value) != value}
        if names := sorted(changed - inactive_names(self._model)):
            yield f"the frozen tensors {some_of(names)} have other values"
        ours = self._settings
        theirs = previous.adapter_settings
        subjects = ours.keys() | theirs.keys()
        subjects -= {*settings_of_other_adapters(ours, theirs)}
        subjects -= {*settings_of_other_adapters(theirs, ours)}
        for subject in sorted(subjects):
            if ours.get(subject) != theirs.get(subject):
                yield (
                    f"{subject} is {ours.get(subject, 'unset')}, and was "
                    f"{theirs.get(subject, 'unset')}"
                )

    def check(self, spec: ModelSpec, optimizers: Sequence[Any]) -> Iterator[WarningIssued]:
        """Yield warnings of tensors that may make the sites' models differ.

        Args:
            optimizers: those that have taken a step in this round.

        Raises:
            UpdateError: the program has changed a tensor that was left out as constant, or trains
                one that it has added.
        """
        trained = trainable_names(self._model)
        changed = set(self._run("changed", self._watched)) if self._watched else set()
        gone = changed - named_tensors(self._model).keys() if changed else set()
        if names := sorted(changed - gone):
            raise UpdateError(f"{FROZEN_CHANGED.format(some_of(names))} {self._how_to_go_on()}")
        added = trained - self._known - _names_in(spec) - set(self.frozen)
        added = {name for name in added if not self._is_excluded(name)}
        if names := sorted(names_in_training(self._model, added, optimizers)):
            raise UpdateError(f"{ADDED.format(some_of(names))} {self._how_to_go_on()}")
        if added:
            yield WarningIssued("added", MAY_BE_ADDED.format(some_of(sorted(added))))
        if gone:
            yield WarningIssued(f"changed {min(gone)}", GONE.format(some_of(sorted(gone))))
        if gone or trained != self._trained:
            self._trained = trained
            self._checksums |= dict.fromkeys(gone, "")
            self.record(spec)

    def _how_to_go_on(self) -> str:
        return (
            "To begin that run with the swarm's last model, use `p2pfl-torrent next`, or set "
            f"storage.previous_dir to {self.state_dir} and state_dir to a new directory."
        )

    def record(self, spec: ModelSpec) -> None:
        """Save what ``export`` and the next run need. This peer must have locked the directory."""
        if self.state_dir is None:
            return
        shared = _names_in(spec)
        state = named_tensors(self._model)
        tensors = tuple(
            UnsharedTensor(
                name,
                STORED_DTYPES.get(tensor.dtype, ""),
                tuple(tensor.shape) if has_values(tensor) or tensor.is_meta else (),
                self._checksums.get(name, ""),
            )
            for name, tensor in state.items()
            if name not in shared
        )
        constants = self._own_arrays()
        own_buffers = tuple(constants)
        adapters = tuple(
            self._store_adapter(file, shared, constants) for file in adapter_files(self._whole)
        )
        if self._sent_frozen is None:
            self._sent_frozen = self._sent_checksums(spec.frozen - self.inherited)
        tied_buffers = {alias for alias, name in spec.aliases if name in spec.buffers}
        unshared = Unshared(
            VERSION,
            tensors,
            adapters,
            is_earlier_run=self.rules != NEW_RUN,
            transformers=tuple(TransformersModel(**each) for each in inner_models(self._whole)),
            adapter_settings=self._settings,
            sent_frozen=self._sent_frozen,
            sent_buffers=tuple(sorted(spec.buffers | tied_buffers)),
            own_buffers=own_buffers,
            sent_complex=tuple(n for n, each in state.items() if n in shared and each.is_complex()),
            inherited=tuple(sorted(self.inherited)),
        )
        save_unshared(self.state_dir, unshared, constants)

    def _own_arrays(self) -> dict[str, Array]:
        state = named_tensors(self._model)
        names = sorted(name for name in self.own_buffers & state.keys() if self._is_chosen(name))
        arrays = {name: tensor_to_array(state[name]) for name in names}
        return {name: array for name, array in arrays.items() if array is not None}

    def _store_adapter(
        self, file: AdapterFile, shared: set[str], constants: dict[str, Array]
    ) -> StoredAdapter:
        """Describe an adapter's file, and add its tensors that do not travel to ``constants``."""
        kept = [name for name in dict.fromkeys(file.names.values()) if name not in shared]
        changing = [n for n in kept if n in self._trained or self._checksums.get(n) == ""]
        changing += [name for name in kept if name.endswith(("running_mean", "running_var"))]
        if changing:
            problem = f"the site changes {some_of(changing)}, which the swarm does not exchange"
            return StoredAdapter(file.path, {}, problem)
        self._run("gather", kept)
        state = named_tensors(self._whole)
        further = {key: f"{file.path}:{key}" for key in file.constants}
        tensors = {name: state[name] for name in kept}
        tensors |= {further[key]: tensor for key, tensor in file.constants.items()}
        arrays = {name: tensor_to_array(tensor) for name, tensor in tensors.items()}
        if unfit := [name for name, array in arrays.items() if array is None]:
            return StoredAdapter(file.path, {}, f"{some_of(unfit)} cannot be stored")
        constants |= {name: array for name, array in arrays.items() if array is not None}
        return StoredAdapter(file.path, {**file.names, **further}, file.problem)


def _names_in(spec: ModelSpec) -> set[str]:
    return {tensor.name for tensor in spec.tensors} | {alias for alias, _ in spec.aliases}


def _stored_names(state_dir: Path | None) -> set[str]:
    with suppress(StoreError):  # the peer writes the file again
        if state_dir is not None and (spec := load_spec(state_dir)) is not None:
            return _names_in(spec)
    return set()


def _stored_run(state_dir: Path | None) -> Unshared | None:
    with suppress(StoreError):  # the peer writes the file again
        if state_dir is not None and any(checkpoint_files(state_dir)):
            return load_unshared(state_dir)
    return None


def frozen_hints(checksums: Mapping[str, str]) -> dict[str, str]:
    """Return entries for ``ModelSpec.compared``, given the checksums of tensors by name."""
    names = sorted(checksums)
    middle = names[AT_EACH_END:-AT_EACH_END]
    size = max(1, math.ceil(len(middle) / MAX_GROUPS))
    groups = [[name] for name in sorted(set(names) - set(middle))]
    groups += [middle[begin : begin + size] for begin in range(0, len(middle), size)]
    hints = {}
    for group in groups:
        digest = hashlib.sha256(" ".join(checksums[name] for name in group).encode())
        hints[FROZEN_HINT + _describe(group)] = digest.hexdigest()[:DIGITS]
    return hints


def _describe(group: list[str]) -> str:
    first = repr(group[0][-MAX_NAME:])
    return first if len(group) == 1 else f"{first} or the next {len(group) - 1} by name"
