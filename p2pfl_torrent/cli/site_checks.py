"""The checks of ``doctor`` for a site: whether its swarm would let it take part."""

import time
from collections.abc import Iterator

from p2pfl_torrent.cli.machine_checks import (
    CheckResult,
)
from p2pfl_torrent.config import PeerConfig, SiteNames, config_warnings
from p2pfl_torrent.config.swarm_terms import admission_terms
from p2pfl_torrent.core.errors import P2PFLError
from p2pfl_torrent.core.membership.credentials import DAY, format_date
from p2pfl_torrent.wording import printable, some_of


def is_site_running(config: PeerConfig) -> bool:
    """Whether a peer uses the site's state directory now."""
    try:
        from p2pfl_torrent.peer.setup import site_check
    except ImportError, OSError:
        return False  # without libp2p, no peer runs
    return site_check.is_running(config)


def check_site(config: PeerConfig) -> Iterator[CheckResult]:
    """Check the key, the invitation and the stored runs, and compare settings with members."""
    try:
        from p2pfl_torrent.peer.node import stored_settings
        from p2pfl_torrent.peer.setup import site_check
    except ImportError, OSError:
        return  # libp2p cannot be imported; ``check_system`` reports that
    for warning in config_warnings(config):
        yield CheckResult("settings", "missing", warning)
    names, step = SiteNames(config), "key"
    try:
        if stored_settings.continues_open_run(config):
            config = stored_settings.with_stored_admission(config)
            yield CheckResult("settings", "missing", stored_settings.IS_OPEN)
        if peer := site_check.check_admission(config):
            admitted = "" if admission_terms(config).admits_new_keys else ", and admitted"
            yield CheckResult(
                step, "works", names.in_text(f"this site is {peer}{admitted}", keep_ids=True)
            )
        if end := site_check.invited_until(config):
            yield _check_invitation(end)
        if site_check.is_running(config):
            text = "this site's peer is running, so its own messages say whether they fit"
            yield CheckResult("settings", "missing", text)
            return
        step = "previous_dir"
        if config.storage.previous_dir and config.storage.fresh:
            yield CheckResult(step, "works", "the run takes only its key and its privacy account")
        elif config.storage.previous_dir and not config.swarm.newcomer:
            text = f"the run starts from its model of round {site_check.previous_round(config)}"
            yield CheckResult(step, "works", text)
        step = "state_dir"
        if differences := site_check.differences_from_stored_run(config):
            text = (
                f"it holds a run with other settings: {differences}. Use that run's files, or let "
                "`p2pfl-torrent next` write those of a new one."
            )
            yield CheckResult(step, "broken", text)
        step = "settings"
        if config.network.bootstrap:
            yield from _compared(site_check.compare_with_members(config))
    except P2PFLError as error:
        yield CheckResult(step, "broken", names.in_text(str(error), keep_ids=True))


def _check_invitation(end: int) -> CheckResult:
    from p2pfl_torrent.peer.node.invitation_warnings import NOTICE_DAYS, describe_own_end

    if end - time.time() <= max(NOTICE_DAYS) * DAY:
        return CheckResult("invitation", "missing", describe_own_end(end))
    return CheckResult("invitation", "works", f"valid until {format_date(end)}")


def _compared(problems: dict[str, str]) -> Iterator[CheckResult]:
    if not problems:
        yield CheckResult("settings", "missing", "no member is running to compare them with")
        return
    same = [where for where, problem in problems.items() if not problem]
    if same:
        text = f"the same as at {some_of(same)}; model and chunks are compared when the peer starts"
        yield CheckResult("settings", "works", text)
    for problem in [problem for problem in problems.values() if problem][:1]:
        yield CheckResult("settings", "missing" if same else "broken", printable(problem))
