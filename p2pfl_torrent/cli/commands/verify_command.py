"""``p2pfl-torrent verify``: checks a model against the signed record of its run."""

import json
import os
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from p2pfl_torrent.core.errors import quoted
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record.history import RecordedRun
from p2pfl_torrent.core.record.record_file import VerificationError, Verified
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.peer.export.model_record import SUFFIX, record_path, verify_files
from p2pfl_torrent.peer.peer_identity import is_peer_id, is_virtual_key
from p2pfl_torrent.wording import counted, in_rounds, joined, printable, some_of

COMPARE_KEYS = (
    "Anybody can make keys and choose names: compare these PeerIds with those that the sites gave "
    "you, or pass them as --site."
)
VIRTUAL_KEYS = (
    "This record has keys of virtual fleets. Anybody can sign with them, so their signatures prove "
    "nothing."
)
LIMITS = "The record shows who took part and what they agreed on, not that they trained honestly."


def run(arguments: Namespace) -> int:
    """Print what the record proves; VerificationError if it proves nothing."""
    model = Path(os.path.expanduser(arguments.model))
    _check_model(model)
    record = (
        Path(os.path.expanduser(arguments.record)) if arguments.record else _record_beside(model)
    )
    verified = verify_files(model, record)
    _check_sites(verified, arguments.site or ())
    virtual = _virtual_keys(verified)
    if arguments.json:
        earlier = [_as_json(each) for each in verified.earlier_runs]
        print(json.dumps({**_as_json(verified), "earlier_runs": earlier, "virtual_keys": virtual}))
        return 0
    lines = [*_describe(model, verified), *([] if arguments.site else [COMPARE_KEYS]), LIMITS]
    if virtual:
        lines.insert(0, VIRTUAL_KEYS)
    print("\n".join(map(printable, lines)))
    return 0


def _virtual_keys(verified: Verified) -> list[PeerId]:
    """Return the sites with keys of virtual fleets, also those of earlier runs."""
    sites = {site for run in (verified, *verified.earlier_runs) for site in run.sites}
    return sorted(filter(is_virtual_key, sites))


def _as_json(history: RecordedRun) -> dict[str, object]:
    genesis = history.genesis
    fields = {**asdict(history), "genesis": json.loads(genesis.encode())}
    return {"swarm_id": genesis.swarm_id.hex(), **fields}


def _check_model(model: Path) -> None:
    if model.is_dir():
        raise VerificationError(
            f"{model} is a directory: write a model with `p2pfl-torrent export STATE_DIR "
            "model.safetensors`, and verify that file."
        )
    if model.suffix == SUFFIX:
        raise VerificationError(
            f"{model} is a record: give the model first, as in `p2pfl-torrent verify "
            "model.safetensors model.record`."
        )
    if not model.exists():
        raise VerificationError(f"There is no file {model}: give the model that export wrote.")


def _record_beside(model: Path) -> Path:
    record = record_path(model)
    if not record.exists():
        raise VerificationError(
            f"There is no {record.name} beside {model}. If its record has another name, give that "
            "as the second argument. A model that your program saved has no record: write both "
            "with `p2pfl-torrent export STATE_DIR model.safetensors`."
        )
    return record


def _check_sites(verified: Verified, sites: Sequence[str]) -> None:
    if wrong := [site for site in sites if not is_peer_id(site)]:
        raise VerificationError(
            f"--site {quoted(wrong[0])} is not a PeerId. Anybody can choose a name, so give the "
            "whole PeerId (12D3KooW...) that the site has sent you."
        )
    if virtual := [site for site in sites if is_virtual_key(site)]:
        raise VerificationError(
            f"--site {virtual[0]} is a key of virtual fleets, so its signatures prove nothing: "
            "give the PeerId of a real site."
        )
    if lacking := [site for site in sites if site not in verified.confirmed_by]:
        raise VerificationError(
            f"The record has no signature of this model by {joined(lacking)}: ask for an export "
            "from there."
        )
    if sites and verified.exporter not in sites:
        raise VerificationError(
            f"The record was exported by {verified.exporter}, which is no --site, and could have "
            "left out a part: add it, or ask one of your sites for an export."
        )


def _describe(model: Path, verified: Verified) -> Iterator[str]:
    name, sites = verified.genesis.terms.name, counted(len(verified.sites), "site")
    yield (
        f"{model} is the model of the swarm {name!r} after {counted(verified.round, 'round')}. "
        f"It is confirmed by {len(verified.confirmed_by)} of {sites}."
    )
    stances = dict.fromkeys(verified.sites, "has not signed it; ")
    stances |= dict.fromkeys(verified.other_model, "has signed another model; ")
    stances |= dict.fromkeys(verified.confirmed_by, "confirms it; ")
    yield from _describe_run(verified, stances)
    if verified.score:
        yield f"Score of this model: {_numbers(verified.score)}."
    elif (last := verified.rounds[-1]).shared_metrics and last.counted:
        means = _numbers(last.shared_metrics)
        yield f"Shared in round {last.round}, before this model was averaged: {means}."
    yield from _describe_origin(verified)
    if verified.unconfirmed:
        names = some_of(verified.unconfirmed)
        yield f"The swarm has not exchanged {names}, so only the exporting site vouches for these."
    if verified.renamed:
        in_file, signed = min(verified.renamed.items())
        tensors = counted(len(verified.renamed), "tensor")
        yield f"The exporting site has renamed {tensors}, such as {signed} to {in_file}."
    exporter = verified.sites[verified.exporter] or verified.exporter
    yield f"Record {verified.record_id[:16]}, exported by {exporter}."


def _numbers(means: Mapping[str, float]) -> str:
    return joined([f"{name} {value:.4g}" for name, value in means.items()])


def _describe_origin(verified: Verified) -> Iterator[str]:
    later = verified.genesis
    for earlier in verified.earlier_runs:
        source = "" if earlier.is_link_checked else ", according to the site that started it"
        yield (
            f"{later.terms.name!r} began with the model of the earlier run "
            f"{earlier.genesis.terms.name!r} after {counted(earlier.round, 'round')}{source}."
        )
        yield from _describe_run(earlier, {})
        later = earlier.genesis
    if verified.missing_runs:
        yield (
            f"{later.terms.name!r} continues {counted(verified.missing_runs, 'earlier run')}, "
            "whose sites and protections this record lacks: ask another site for an export."
        )
    else:
        yield f"The record does not show where the start weights of {later.terms.name!r} come from."


def _describe_run(history: RecordedRun, stances: Mapping[PeerId, str]) -> Iterator[str]:
    terms, width = history.genesis.terms, max(map(len, history.sites.values()), default=0)
    for peer, name in history.sites.items():
        part = stances.get(peer, "") + _describe_updates(peer, history)
        yield f"  {name:{width}}{'  ' if width else ''}{peer}  {part}"
    yield f"Averaged by {terms.aggregator}, in the mode {terms.mode}."
    if not history.uses_all_updates:
        yield "This rule may leave out updates or parts of them. The record does not show which."
    if history.counted_elsewhere:
        yield "An update in another site's model can have reached this model in a later round."
    yield f"Protections in {terms.name!r}: {joined(list(_protections(terms)) or ['none'])}."
    if history.total_rounds > terms.rounds.total:
        yield f"The run was extended beyond its first {counted(terms.rounds.total, 'round')}."
    if (unknown := history.round - sum(bool(each.start_hash) for each in history.rounds)) > 0:
        yield f"The record does not show whose updates counted in {counted(unknown, 'round')}."


def _describe_updates(peer: PeerId, history: RecordedRun) -> str:
    verb, parts = "counted" if history.uses_all_updates else "was considered", []
    if rounds := [each.round for each in history.rounds if peer in each.counted]:
        parts.append(f"{verb} {in_rounds(rounds)}")
    if elsewhere := history.counted_elsewhere.get(peer):
        parts.append(f"{verb} at other sites {in_rounds(elsewhere)}")
    return "; ".join(parts) or "the record lists no update from it"


def _protections(terms: Terms) -> Iterator[str]:
    if terms.admission.policy != "open":
        yield f"admission by {terms.admission.policy}"
    if terms.secure_sums is not None:
        yield f"secure sums of at least {terms.secure_sums.needed} sites"
    if terms.privacy is not None:
        yield f"changes clipped to a norm of {terms.privacy.clip_norm:g}"
    if terms.privacy is not None and terms.privacy.noise_multiplier:
        yield f"noise with a multiplier of {terms.privacy.noise_multiplier:g}"
    if terms.clip_norm:
        yield f"changes limited to {terms.clip_norm:g} times the median"
