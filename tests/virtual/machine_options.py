"""The options with which the commands make machines unequal."""

import argparse


def add_machine_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--unequal", action="store_true", help="make some sites' machines slow")
    parser.add_argument(
        "--min-work",
        type=float,
        default=1,
        metavar="SHARE",
        help="the same, with federate.min_work",
    )
