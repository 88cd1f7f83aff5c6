"""``p2pfl-torrent bootstrap``: runs a bootstrap node, which prints its address, until Ctrl-C."""

import sys
from argparse import Namespace
from pathlib import Path

from p2pfl_torrent.cli.command_output import STDOUT, check_writable, print_lines, write_json

DEFAULT_LISTEN = ("/ip4/127.0.0.1/tcp/0",)  # reachable from this machine only
BYTES_PER_MEGABIT = 125_000


def run(arguments: Namespace) -> int:
    """Run the node until interrupted."""
    from p2pfl_torrent.peer.bootstrap_node import run_bootstrap, tls_addresses  # loads libp2p

    check_writable(arguments.json)

    def ready(addrs: tuple[str, ...]) -> None:
        tls_addrs = tls_addresses(addrs)
        # Before printing, which scripts wait for.
        write_json(arguments.json, {"addrs": addrs, "tls_addrs": tls_addrs}, is_private=True)
        if arguments.json != STDOUT:
            for address in addrs:
                print(address, flush=True)
        for address in tls_addrs:
            print(f"for networks that let out only TLS: {address}", file=sys.stderr)
        if arguments.relay_rate and (arguments.listen or arguments.announce):
            print(
                f"relays for members that cannot be dialled, {arguments.relay_rate:g} Mbit/s in "
                "all (--relay-rate; 0: off)",
                file=sys.stderr,  # scripts take each line of standard output for an address
            )

    run_bootstrap(
        tuple(arguments.listen or DEFAULT_LISTEN),
        Path(arguments.state) if arguments.state else None,
        ready,
        tuple(arguments.announce or ()),
        arguments.relay_rate * BYTES_PER_MEGABIT,
        lambda text: print_lines(f"warning: {text}", file=sys.stderr),
    )
    return 0
