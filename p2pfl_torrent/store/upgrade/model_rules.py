"""Lets a run that began without ``unshared.json`` keep its description of the model."""

from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.core.terms.run_rules import NEW_RUN, RunRules
from p2pfl_torrent.store.checkpoints import checkpoint_files
from p2pfl_torrent.store.store_errors import StoreError
from p2pfl_torrent.store.stored_model import load_spec
from p2pfl_torrent.store.unshared_tensors import load_unshared


def model_rules(state_dir: Path) -> RunRules:
    """Return the rules by which the stored run, if there is one, describes its model."""
    with suppress(StoreError):  # a damaged file is written again, or reported when the peer starts
        if any(checkpoint_files(state_dir)):
            unshared = load_unshared(state_dir)
            if unshared is None or unshared.is_earlier_run:
                return RunRules(inspects_layers=False, always_exchanged=_stored_names(state_dir))
    return NEW_RUN


def _stored_names(state_dir: Path) -> frozenset[str]:
    if (spec := load_spec(state_dir)) is None:
        return frozenset()
    return frozenset(tensor.name for tensor in spec.tensors).union(dict(spec.aliases))
