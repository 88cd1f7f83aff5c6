"""``p2pfl-torrent verify``: checks a model against the signed record of its run."""

from __future__ import annotations

import json
from argparse import Namespace
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path

from p2pfl_torrent.core.errors import quoted
from p2pfl_torrent.core.genesis import Terms
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record.record_file import VerificationError, Verified
from p2pfl_torrent.peer.model_record import SUFFIX, record_path, verify_files
from p2pfl_torrent.peer.peer_identity import is_peer_id
from p2pfl_torrent.wording import counted, in_rounds, joined, printable, some_of

COMPARE_KEYS = (
    "Anybody can make keys and choose names: compare these PeerIds with those that the sites gave "
    "you, or pass them as --site."
)
LIMITS = "The record shows who took part and what they agreed on, not that they trained honestly."


def run(arguments: Namespace) -> int:
    """Print what the record proves; VerificationError if it proves nothing."""
    model = Path(arguments.model).expanduser()
    _check_model(model)
    record = Path(arguments.record).expanduser() if arguments.record else _record_beside(model)
    verified = verify_files(model, record)
    _check_sites(verified, arguments.site or ())
    if arguments.json:
        fields = {**asdict(verified), "genesis": json.loads(verified.genesis.encode())}
        print(json.dumps({"swarm_id": verified.genesis.swarm_id.hex(), **fields}))
        return 0
    lines = [*_describe(model, verified), *([] if arguments.site else [COMPARE_KEYS]), LIMITS]
    print("\n".join(map(printable, lines)))
    return 0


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
    terms, last = verified.genesis.terms, verified.rounds[-1]
    sites = counted(len(verified.sites), "site")
    yield (
        f"{model} is the model of the swarm {terms.name!r} after {counted(last.round, 'round')}. "
        f"It is confirmed by {len(verified.confirmed_by)} of {sites}."
    )
    width = max(map(len, verified.sites.values()))
    for peer, name in verified.sites.items():
        yield f"  {name:{width}}{'  ' if width else ''}{peer}  {_describe_site(peer, verified)}"
    yield f"Averaged by {terms.aggregator}, in the mode {terms.mode}."
    yield f"Protections: {joined(list(_protections(terms)) or ['none'])}."
    if last.shared_metrics:
        means = [f"{name} {value:.4g}" for name, value in last.shared_metrics.items()]
        yield f"Shared metrics of the last round: {joined(means)}."
    if (unknown := last.round - sum(bool(each.start_hash) for each in verified.rounds)) > 0:
        yield f"The record does not show whose updates counted in {counted(unknown, 'round')}."
    if verified.unconfirmed:
        names = some_of(verified.unconfirmed)
        yield f"The swarm has not exchanged {names}, so only the exporting site vouches for these."
    exporter = verified.sites[verified.exporter] or verified.exporter
    yield f"Record {verified.record_id[:16]}, exported by {exporter}."


def _describe_site(peer: PeerId, verified: Verified) -> str:
    stance = "has not signed it"
    if peer in verified.confirmed_by or peer in verified.other_model:
        stance = "confirms it" if peer in verified.confirmed_by else "has signed another model"
    rounds = [each.round for each in verified.rounds if peer in each.counted]
    return f"{stance}; {f'counted {in_rounds(rounds)}' if rounds else 'no update has counted'}"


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
