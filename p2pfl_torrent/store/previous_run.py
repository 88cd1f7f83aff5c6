"""Reads what the next run takes over from the state directory of the previous one."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.core.model.tensors import Array, ModelSpec, model_hash
from p2pfl_torrent.core.record.earlier_runs import close_record, follow_chain
from p2pfl_torrent.core.terms.genesis import PreviousRun
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.checkpoints import checkpoint_files, read_checkpoint
from p2pfl_torrent.store.database import check_format, recorded_hash
from p2pfl_torrent.store.lock import locked
from p2pfl_torrent.store.privacy_files import load_account, save_account
from p2pfl_torrent.store.record_files import EarlierRecords, RecordLog
from p2pfl_torrent.store.store_errors import StoreError, storage_error
from p2pfl_torrent.store.stored_genesis import load_genesis
from p2pfl_torrent.store.stored_model import load_spec, spec_of_file
from p2pfl_torrent.system.files import read_file
from p2pfl_torrent.system.processes import worker_threads

OPACUS_ACCOUNT = "account.pt"  # of the recipe in docs/how-to/privacy.md
USE_FRESH = (
    "set this run's files and new state directories aside, and write it again with "
    "`p2pfl-torrent next --fresh`"
)


def saved_before(state_dir: Path, round: int | str) -> Path:
    """Return the file for the model from before a round whose change was far out of line."""
    return state_dir / f"before-round-{round}.safetensors"


def doubtful_round(state_dir: Path) -> int | None:
    """Return the first round for which ``saved_before`` exists."""
    files = state_dir.glob(saved_before(state_dir, "*").name)
    numbers = (path.stem.rpartition("-")[2] for path in files)
    return min((int(each) for each in numbers if each.isdecimal()), default=None)


def previous_models(
    previous: Path, before: int = 0
) -> Iterator[tuple[int, ModelSpec, dict[str, Array]]]:
    """Yield the round, the tensors and the values of each model that is kept, the last one first.

    The values of a tied tensor are there under all its names.

    Args:
        before: yield only the model from before this round; 0 for all.

    Raises:
        StoreError: there is none, or one is damaged.
    """
    files = checkpoint_files(previous) if previous.is_dir() else {}
    if not files:
        raise StoreError(
            f"storage.previous_dir: {previous} holds no model. If this site has not trained in the "
            "previous run, set swarm.newcomer: true in its own file, and it downloads the model. "
            f"If no site has a model, {USE_FRESH}."
        )
    check_format(previous)
    stored = load_spec(previous)
    if before and before - 1 in files:
        files = {before - 1: files[before - 1]}
    elif before:
        files, stored = {before - 1: saved_before(previous, before)}, None
        if not files[before - 1].exists():
            raise StoreError(
                f"{previous} holds no model from before round {before}: correct "
                "storage.before_round. If only other sites have saved that model, set "
                "swarm.newcomer: true in this site's own file, and it downloads the model. To "
                f"start from the program's weights, {USE_FRESH}."
            )
    for round in sorted(files, reverse=True):
        spec = stored or spec_of_file(files[round])
        arrays = read_checkpoint(files[round], spec, None)
        known = _known_hashes(previous, round) if stored else set()
        if known and model_hash(spec, arrays, worker_threads()) not in known:
            raise StoreError(
                f"{files[round]} holds other weights than were saved: set swarm.newcomer: true in "
                "this site's own file, and it downloads the model from the other sites."
            )
        yield round, spec, arrays | {alias: arrays[name] for alias, name in spec.aliases}


def _known_hashes(previous: Path, round: int) -> set[bytes]:
    """Return the hash of a round's model. If the database is lost, return those in the record."""
    if round and (recorded := recorded_hash(previous, round)):
        return {recorded}
    with suppress(StoreError):
        if (genesis := load_genesis(previous)) is not None:
            if not round:
                return {bytes.fromhex(genesis.initial_hash)}
            entries = (signed.entry for signed in RecordLog(previous, genesis.swarm_id).read())
            return {entry.model_hash for entry in entries if entry.round == round}
    return set()


def inherit_account(previous: Path, state_dir: Path) -> None:
    """Copy the privacy accounts into the state directory of a run that has not begun.

    Raises:
        StoreError: the previous run is still running, or the file cannot be copied.
    """
    if (state_dir / "genesis.json").exists() or not previous.is_dir():
        return
    with locked(previous):  # a running peer could still add to the account
        if (account := load_account(previous)).cost > load_account(state_dir).cost:
            save_account(state_dir, account)
        _copy_if_newer(previous / OPACUS_ACCOUNT, state_dir / OPACUS_ACCOUNT)


def _copy_if_newer(source: Path, target: Path) -> None:
    try:
        if not target.exists() or target.stat().st_mtime < source.stat().st_mtime:
            replace_file(target, [read_file(source)])
    except FileNotFoundError:
        pass
    except OSError as error:
        raise storage_error(source, error) from error


def inherit_records(previous: Path, state_dir: Path, before: int = 0) -> PreviousRun | None:
    """Copy the records that led to the first of ``previous_models``, and return their link.

    Returns None if no round has led to that model, or if the run's genesis is lost.

    Raises:
        StoreError: the records cannot be stored.
    """
    try:
        genesis = load_genesis(previous)
    except StoreError:
        return None
    if genesis is None:
        return None
    records = EarlierRecords(state_dir)
    for record in follow_chain(genesis.previous, EarlierRecords(previous).read):
        records.save(record.data)
    round = before - 1 if before else max(checkpoint_files(previous), default=0)
    if not round:
        return genesis.previous
    entries = RecordLog(previous, genesis.swarm_id).load()
    link, data = close_record(genesis, entries, round, recorded_hash(previous, round) or b"")
    records.save(data)
    return link
