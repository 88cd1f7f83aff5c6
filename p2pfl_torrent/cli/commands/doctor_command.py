"""``p2pfl-torrent doctor``: checks this machine, and says how to install what is missing."""

import sys
from argparse import Namespace
from collections.abc import Iterable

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
from p2pfl_torrent.cli.site_checks import check_site, is_site_running
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.runlog.view.display import create_console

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
            "--model-size and --rate check the deadline of a configuration: name its "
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
