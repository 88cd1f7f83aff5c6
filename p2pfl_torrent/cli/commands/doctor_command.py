"""``p2pfl-torrent doctor``: checks this machine, and says how to install what is missing."""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from collections.abc import Iterable, Iterator

from rich.console import Console
from rich.table import Table
from rich.text import Text

from p2pfl_torrent.cli.command_output import check_writable, progress_stream, write_json
from p2pfl_torrent.cli.machine_checks import (
    CheckResult,
    check_configuration,
    check_extras,
    check_system,
    check_testnet,
    check_timeout,
)
from p2pfl_torrent.config import PeerConfig, SiteNames, config_warnings
from p2pfl_torrent.config.swarm_terms import admission_terms
from p2pfl_torrent.core.errors import ConfigError, P2PFLError
from p2pfl_torrent.core.membership.credentials import DAY, format_date
from p2pfl_torrent.runlog.view.display import create_console
from p2pfl_torrent.wording import printable, some_of

STATE_STYLES = {"works": "green", "missing": "yellow", "broken": "bold red"}


def run(arguments: Namespace) -> int:
    """Run all checks and print their results; 1 if no peer can run on this machine."""
    check_writable(arguments.json)
    config = PeerConfig.load(*arguments.config) if arguments.config else None
    console = create_console(progress_stream(arguments.json))
    groups: list[tuple[str, Iterable[CheckResult]]] = [
        ("A peer", check_system()),
        ("Extras", check_extras()),
        ("Testnets: fleets of peers with the links and limits of real devices", check_testnet()),
    ]
    if config is not None:
        size, rate = arguments.model_size, arguments.rate
        about = [
            *check_configuration(config, is_running=is_site_running(config)),
            *check_site(config),
            *check_timeout(config, size, rate),
        ]
        groups.insert(1, (" with ".join(arguments.config), about))
    elif arguments.model_size or arguments.rate:
        raise ConfigError(
            "--model-size and --rate check the bittorrent.timeout of a configuration: name its "
            "YAML file, too."
        )
    if arguments.gpu:
        from p2pfl_torrent.cli.gpu_rehearsal import rehearse  # imports torch and libp2p

        groups.append(("A rehearsal on the GPU", rehearse(arguments.gpu)))
    found: list[CheckResult] = []
    for title, findings in groups:
        some = list(findings)
        found += some
        _print_group(console, title, some)
    broken = [finding for finding in found if finding.state == "broken"]
    write_json(arguments.json, {"ok": not broken, "findings": found})
    if broken:
        names = ", ".join(dict.fromkeys(finding.name for finding in broken))
        print(f"p2pfl-torrent: No peer can run here until this is fixed: {names}.", file=sys.stderr)
    return 1 if broken else 0


def _print_group(console: Console, title: str, findings: Iterable[CheckResult]) -> None:
    table = Table(box=None, padding=(0, 2, 0, 0), show_header=False)
    table.add_column(no_wrap=True)
    table.add_column(no_wrap=True)
    table.add_column(overflow="fold")
    for finding in findings:
        table.add_row(
            Text(finding.state, STATE_STYLES[finding.state]), finding.name, Text(finding.text)
        )
    console.print(Text(title, "bold"))
    console.print(table)


# The checks of ``doctor`` for a site: whether its swarm would let it take part.


def is_site_running(config: PeerConfig) -> bool:
    """Whether a peer uses the site's state directory now."""
    try:
        from p2pfl_torrent.peer.setup import site_check
    except (ImportError, OSError):
        return False  # without libp2p, no peer runs
    return site_check.is_running(config)


def check_site(config: PeerConfig) -> Iterator[CheckResult]:
    """Check the key, the invitation and the stored runs, and compare settings with members."""
    try:
        from p2pfl_torrent.peer.node import stored_settings
        from p2pfl_torrent.peer.setup import site_check
    except (ImportError, OSError):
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
    from p2pfl_torrent.peer.node.admission_controller import NOTICE_DAYS, describe_own_end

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
