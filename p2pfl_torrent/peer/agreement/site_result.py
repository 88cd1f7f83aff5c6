"""Gets a site its result, from its disk or from the others, and compares its input with that."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.core.agreement.combining import form_difference, listed, spelled
from p2pfl_torrent.core.agreement.messages import Result
from p2pfl_torrent.core.agreement.mistakes import table_warnings
from p2pfl_torrent.core.agreement.names import are_similar
from p2pfl_torrent.core.agreement.table import Statistics
from p2pfl_torrent.core.errors import ConfigError, SumError, quoted
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.meanings import AGREED, START_AGAIN
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.peer.agreement.collecting import Contribution
from p2pfl_torrent.peer.agreement.meeting import Meeting
from p2pfl_torrent.peer.agreement.site_input import NONCE_BYTES, SiteInput
from p2pfl_torrent.peer.joining.agreed_result import stored_result, study_directories
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.experiments import NO_SERIES, Series
from p2pfl_torrent.peer.node.local_peer import LocalPeer, open_local_peer
from p2pfl_torrent.peer.node.site_key import existing_key
from p2pfl_torrent.peer.peer_runner import only_error
from p2pfl_torrent.store import has_finished_round, load_genesis
from p2pfl_torrent.store.stored_agreement import load_fingerprint
from p2pfl_torrent.wording import counted

CHANGED = (
    "This site's input to agree has changed since the sites agreed. The stored result still holds, "
    f"since a second one would reveal the change. {START_AGAIN}"
)
CHANGED_SINCE_SENT = (
    "This site's input to agree has changed since it was sent, and a second sum would reveal the "
    "change. So this site only waits for a site that has the result. If none has, start it with "
    f"the earlier input. {START_AGAIN}"
)


async def obtain_result(
    config: PeerConfig,
    own: SiteInput,
    feed: EventFeed,
    on_address: Callable[[str], object] | None,
    show: Callable[[str], None],
    series: Series = NO_SERIES,
) -> Result:
    """Return the stored result, or else meet the other sites. Errors are those of ``agree``."""
    existing_key(config)  # fails before any directory is made
    if (result := stored_result(config)) is not None:
        show(f"uses the stored agreement of {counted(len(result.owners), 'site')}")
        return result
    digest = _required_digest(config)
    contributes = not (digest or config.swarm.newcomer)
    if contributes and config.privacy.noise_multiplier:
        raise SumError(
            "agree shares exact names and sums, which the epsilon of privacy.noise_multiplier "
            "would not cover: use public lists and statistics, and compare them with same=."
        )
    names = SiteNames(config)
    try:
        folder = Path(config.storage.agreement_dir)
        async with open_local_peer(config, feed, folder, series=series) as local:
            local.pass_addresses(on_address)
            if contributes and _has_sent_other_input(local, own):
                feed.emit(WarningIssued("changed input", CHANGED_SINCE_SENT))
                contributes = False
            contribution = Contribution(local, own) if contributes else None
            if contributes:
                show(own.describe(is_masked=config.federate.secure_sums))
            meeting = Meeting(local, contribution, digest, lambda text: show(names.in_text(text)))
            result = await meeting.run()
    except (BaseExceptionGroup, SumError) as group:
        if isinstance(error := only_error(group), SumError):
            error.args = (own.with_cause(str(error)),)
        raise error from None
    late = "" if local.id in result.owners else ", which was made without this site's data"
    show(f"has the agreement of {counted(len(result.owners), 'site')}{late}")
    return result


def _has_sent_other_input(local: LocalPeer, own: SiteInput) -> bool:
    sent = load_fingerprint(local.state_dir)
    return sent is not None and sent != own.fingerprint(local.identity.sign, sent[:NONCE_BYTES])


def _required_digest(config: PeerConfig) -> str:
    """Return the hash of the result with which this site has joined before; empty if it has not."""
    for folder in filter(os.path.isdir, study_directories(config)):
        genesis = load_genesis(folder)
        if genesis is not None and (digest := dict(genesis.terms.compared).get(AGREED)):
            return digest
        if has_finished_round(folder):
            raise ConfigError(
                f"The model in {folder} was trained without agree, so it would not fit the result: "
                f"to continue with that model, remove the call. {START_AGAIN}"
            )
    return ""


def check_fit(own: SiteInput, result: Result) -> None:
    """Raise SumError if a site cannot use a result that was made without its present input."""
    if difference := form_difference(own.form, "this site", result.form, "the agreement"):
        problem = f"The sites have already agreed, and {difference}: make the same call as then."
        raise SumError(f"{own.with_cause(problem)} {START_AGAIN}")
    for key, names in own.names.items():
        if unknown := set(names).difference(result.names[key]):
            raise SumError(
                f"The sites have already agreed on names[{key!r}] without {listed(unknown)}: "
                f"rename or leave out these records. {START_AGAIN}"
            )


def review(config: PeerConfig, own: SiteInput, result: Result) -> Iterator[str]:
    """Yield a warning for each sign of a mistake in an input that fits the result."""
    for here, there in zip(own.form.columns, result.form.columns, strict=True):
        if here != there:
            yield (
                f"This site's table has its columns in another order, with {quoted(here)} where "
                f"the agreement has {quoted(there)}: select them by the result's columns, which "
                "its mean and deviation follow."
            )
            break
    if own.normalized:
        yield (
            f"This site has texts in {listed(own.normalized)} that are not in Unicode's form NFC, "
            "as file names from macOS may be. The result has that form, so these texts do not "
            "match it: convert them with unicodedata.normalize('NFC', text) before you call agree."
        )
    signs = list(_name_warnings(result))
    if (others := _other_sites(config, own, result)) is None:
        yield CHANGED
    else:
        signs += table_warnings(own.column_names, own.columns, own.label, own.statistics, others)
    if signs:
        yield f"{' '.join(signs)} If that is a mistake, stop and correct it. {START_AGAIN}"


def _name_warnings(result: Result) -> Iterator[str]:
    pairs = []
    for key, one, other in result.similar:
        if are_similar(one, other):
            pairs.append(f"{spelled(one)} and {spelled(other)} in {quoted(key)}")
        else:
            yield (
                f"In {quoted(key)}, a site shares no name with any other: it has {spelled(one)}, "
                f"for example, and another has {spelled(other)}. A site may use other codes, or "
                "read numbers as texts."
            )
    if pairs:
        yield (
            "Some names differ only in case, spaces or type, and count as different ones: "
            f"{'; '.join(pairs)}."
        )


def _other_sites(config: PeerConfig, own: SiteInput, result: Result) -> Statistics | None:
    """Return the statistics without this site's; None if its input has changed since."""
    pooled = Statistics.decode(result.statistics)
    key = existing_key(config)
    if key is None or (fingerprint := result.owners.get(PeerId(key.peer_id))) is None:
        return pooled
    if fingerprint != own.fingerprint(key.sign, fingerprint[:NONCE_BYTES]):
        return None
    with np.errstate(all="ignore"):  # the numbers come from another peer
        return pooled.without(own.statistics)
