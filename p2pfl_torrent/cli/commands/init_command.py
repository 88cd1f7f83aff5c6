"""``p2pfl-torrent init``: writes a commented configuration, and a program to edit."""

import shlex
import sys
from argparse import Namespace
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from importlib import resources
from operator import attrgetter
from pathlib import Path

from p2pfl_torrent.cli.command_output import STDOUT, create_text_file, print_lines
from p2pfl_torrent.cli.consortium_files import RunFiles, first_site_keys, member_keys
from p2pfl_torrent.cli.named_sites import (
    FIRST_ADDRESS,
    SITE_TIMEOUTS,
    NamedSite,
    check_distinct,
    parse_site,
    with_local_keys,
)
from p2pfl_torrent.cli.site_files import next_steps, site_files
from p2pfl_torrent.cli.training_task import configured_recipe
from p2pfl_torrent.config import PeerConfig, annotated_yaml, combine_sources, list_keys
from p2pfl_torrent.config.auto_mode import MOST_PEERS_WITHOUT_GROUPS, describe_choice
from p2pfl_torrent.config.key_texts import commented_keys, written_keys
from p2pfl_torrent.config.open_keys import ROUNDS, is_given
from p2pfl_torrent.config.stages import ADAM_KEY, DRIFT_KEY, conflicting_setting
from p2pfl_torrent.config.swarm_secret import new_secret, without_secret
from p2pfl_torrent.core.errors import ConfigError, P2PFLError
from p2pfl_torrent.core.parsing.user_input import repair_text
from p2pfl_torrent.core.secure_sums.sum_group import MIN_SUM_MEMBERS
from p2pfl_torrent.learning.demo.recipes import RECIPES


class InitError(P2PFLError):
    """The file cannot be written; the text says what to do."""


@dataclass(frozen=True, slots=True)
class Question:
    """The question about a configuration key, asked if its option is missing."""

    key: str
    option: str
    text: str


QUESTIONS = (
    Question("swarm.name", "name", "What is the swarm called?"),
    Question("federate.client_num", "peers", "How many peers are there?"),
    Question(ROUNDS, "rounds", "How many rounds do they train?"),
    Question("topology.type", "topology", "How are they connected: mesh, ring, star, tree, full?"),
    Question("task.recipe", "recipe", f"What does the command `join` train: {', '.join(RECIPES)}?"),
    Question(
        "network.listen",
        "listen",
        "Where does this peer listen (/ip4/0.0.0.0/tcp/4001 lets other machines in)?",
    ),
)

UNASKED_OPTIONS = {
    "uplink": "network.uplink",
    "deadline": "bittorrent.timeout",
    "importance": "chunk.importance_method",
}
"""Options for keys that most runs do without."""

PROGRAM = "train.py"
HAS_SECRET = (
    "Note: the swarm's file has its secret, with which anybody can join. Send it to the sites as "
    "you would send a password, and do not commit it: .gitignore lists it."
)
UNNAMED = (
    "Note: two studies with the same name, sites, model and settings are taken for one, and merge. "
    "Give each its own --name (swarm.name)."
)
DRIFT_IS_OFF = (
    f"Note: if the sites have very different classes, set {DRIFT_KEY}: auto before the run, or "
    "repeat init with --drift-correction. docs/how-to/good-model.md has its costs and limits."
)
DRIFT_IS_ON = (
    "Note: the correction of drift sends each site's mean gradients, and harms some programs. "
    "Check yours against docs/how-to/good-model.md."
)

COMMENTED_KEYS = (
    "federate.min_members", "federate.aggregator", "bittorrent.timeout", "chunk.compression",
    "network.bootstrap", "storage.state_dir", "storage.run_dir", "task.partition", "task.device",
    "federate.mode", "federate.min_work", ROUNDS, DRIFT_KEY, ADAM_KEY,
)  # fmt: skip
"""Keys that users often need next: written as comments. ``--all`` writes all others, too."""

SECURE_SUMS_KEYS = ("federate.secure_sums", "security.allow")
"""Keys to set for secure sums: written as comments with ``--sites``."""


def run(arguments: Namespace) -> int:
    """Ask the questions, write the file and print the next steps."""
    target, sites = arguments.file, _named_sites(arguments)
    arguments.sites = len(sites) or arguments.sites
    if arguments.sites and target == STDOUT:
        raise InitError("--sites writes several files: give a file name instead of -.")
    if arguments.sites and (arguments.peers or 0) > arguments.sites:
        raise InitError(
            f"With --peers {arguments.peers}, the {arguments.sites} sites would wait for members "
            "that do not exist: leave --peers out."
        )
    if target != STDOUT and Path(target).exists():
        raise _already_exists(target)
    config = _initial_config(arguments)
    for question in QUESTIONS:
        given = getattr(arguments, question.option)
        if given is not None:
            config = _with_answer(config, question.key, given)
    for option, key in UNASKED_OPTIONS.items():
        if (given := getattr(arguments, option)) is not None:
            config = _with_answer(config, key, given)
    is_interactive = not arguments.yes and sys.stdin.isatty()
    for question in QUESTIONS:
        if question.option == "topology":
            config = _with_mode(config, arguments)
            if arguments.mode in (None, "auto", "reduce"):
                continue  # the number of peers decides its topology
        if question.option == "peers" and arguments.sites:
            continue
        if question.option in ("recipe", "listen") and sites:
            continue
        if is_interactive and getattr(arguments, question.option) is None:
            config = _ask(config, question)
    if arguments.drift_correction:
        config = _with_drift_correction(config)
    offered = [row.path for row in list_keys()] if arguments.all else COMMENTED_KEYS
    keys = [question.key for question in QUESTIONS]
    if not is_given(config, ROUNDS):  # then they follow from the program's steps
        keys.remove(ROUNDS)
    keys += ["network.uplink"] if arguments.mode == "reduce" else []
    if sites:
        return _write_for_named_sites(arguments, config, keys, offered, sites)
    if config.security.admission == "secret":
        config = config.with_values(security__secret=new_secret())
    if choice := describe_choice(config):
        print_lines(choice, file=sys.stderr)
    if arguments.sites or arguments.all:
        offered = [*offered, *SECURE_SUMS_KEYS]
    if arguments.sites:
        return _write_for_sites(arguments, config, keys, offered)
    text = annotated_yaml(config, keys, offered)
    if target == STDOUT:
        print(text, end="")
        return 0
    _write_new(target, text, is_private=bool(config.security.secret))
    print_lines(
        f"Wrote {target}.",
        *_write_program(Path(target), config),
        *_next_steps(target, config),
    )
    return 0


def _named_sites(arguments: Namespace) -> list[NamedSite]:
    """Return the sites of ``--site``, or local ones for ``--sites`` with secure sums."""
    given = arguments.site or []
    if len(given) == 1 and given[0].isdecimal() and not arguments.sites:  # short for --sites
        arguments.sites, given = int(given[0]), []
    if not given and arguments.secure_sums:
        given = [f"site-{number}" for number in range(1, (arguments.sites or 0) + 1)]
        if not given:
            raise InitError(
                "Secure sums need all members to be known: name each with --site "
                "NAME=PEERID@HOST:PORT."
            )
    if given and arguments.listen:
        raise InitError("--listen is not for named sites: write --site NAME=PEERID@HOST:PORT.")
    if given and (arguments.sites or len(given)) != len(given):
        raise InitError(f"--sites is {arguments.sites}, but {len(given)} are named: leave it out.")
    sites = list(map(parse_site, given))
    if given and len(given) < (least := MIN_SUM_MEMBERS if arguments.secure_sums else 2):
        raise InitError(f"This swarm needs {least} sites or more: give --site once for each.")
    check_distinct(sites)
    return sites


def _write_for_named_sites(
    arguments: Namespace,
    config: PeerConfig,
    keys: list[str],
    offered: Collection[str],
    sites: list[NamedSite],
) -> int:
    """Write the files of a closed swarm, with which every site can start."""
    path = Path(arguments.file)
    common = written_keys(config, set(keys) - {"network.listen", "task.recipe"})
    common.setdefault("security.admission", "allowlist")
    if arguments.secure_sums:
        common["federate.secure_sums"] = True
    else:
        common["federate.start_weights"] = "listed"
    named = [site.peer for site in sites]
    sites = with_local_keys(sites, path.parent)
    common |= member_keys(sites, common, arguments.bootstrap or ())
    own = {site: first_site_keys(site, part) for part, site in enumerate(sites, 1)}
    files = RunFiles(path, common, own)
    shared = [key for key in offered if not key.startswith("storage.")]
    commented = commented_keys(PeerConfig.from_mapping(common), shared)
    authority = arguments.authority and Path(arguments.authority)
    notes = files.write(commented, authority, arguments.days, named)
    instructions = files.instructions(PROGRAM, arguments.days)
    print_lines(*notes, *instructions, *_write_program(path, config))
    return 0


def _initial_config(arguments: Namespace) -> PeerConfig:
    """Return the configuration before the questions."""
    values: dict[str, object] = {}
    if arguments.sites:
        values |= SITE_TIMEOUTS
        values["federate.client_num"] = arguments.sites
        values["federate.min_members"] = max(2, (arguments.peers or arguments.sites) // 2 + 1)
    if arguments.bootstrap:
        values["network.bootstrap"] = list(map(without_secret, arguments.bootstrap))
    if arguments.authority:
        from p2pfl_torrent.peer.peer_identity import identity_of  # imports libp2p, which is slow

        values["security.admission"] = "invitation"
        values["security.authorities"] = [identity_of(Path(arguments.authority))]
    return PeerConfig.from_mapping(values)


def _with_mode(config: PeerConfig, arguments: Namespace) -> PeerConfig:
    """Set the given mode, and for ``reduce`` the overlay that suits the number of peers."""
    values = {"federate__mode": arguments.mode or "auto"}
    if arguments.mode == "reduce" and arguments.topology is None:
        is_large = config.federate.client_num > MOST_PEERS_WITHOUT_GROUPS
        values["topology__type"] = "groups" if is_large else "full"
    return config.with_values(**values)


def _with_drift_correction(config: PeerConfig) -> PeerConfig:
    if conflict := conflicting_setting(config, DRIFT_KEY):
        raise InitError(f"--drift-correction does not work with {conflict}: leave one out.")
    return combine_sources(config, {DRIFT_KEY: "auto"})


def _write_for_sites(
    arguments: Namespace, config: PeerConfig, keys: list[str], offered: Collection[str]
) -> int:
    """Write the common file and one for each site, or nothing if one of them exists."""
    common, count, is_closed = Path(arguments.file), arguments.sites, bool(arguments.authority)
    default = PeerConfig().network.listen
    listen = FIRST_ADDRESS if config.network.listen == default else config.network.listen[0]
    files = list(site_files(common, count, listen=listen, is_closed=is_closed))
    for path, _ in files:
        if path.exists():
            raise _already_exists(str(path))
    config = config.with_values(network__listen=default)
    shared = [key for key in keys if key != "network.listen"] + ["network.bootstrap"]
    offered = [key for key in offered if not key.startswith("storage.")]
    text = annotated_yaml(config, shared, offered)
    _write_new(str(common), text, is_private=bool(config.security.secret))
    for path, text in files:
        _write_new(str(path), text)
    steps = next_steps(common, count, listen, arguments.authority)
    print_lines(*steps, *_write_program(common, config))
    return 0


def _write_program(configuration: Path, config: PeerConfig) -> list[str]:
    """Write a program beside the configuration, unless there is one; return the lines to print."""
    program = configuration.with_name(PROGRAM)
    first = (
        f"{program} was there already, and is unchanged. If it has flags, adapt these commands, "
        "so that the YAML files reach config= of attach, for example through a flag --swarm."
    )
    if not program.exists():
        _write_new(
            str(program),
            resources.files("p2pfl_torrent.cli.commands")
            .joinpath(f"{PROGRAM}.txt")
            .read_text("utf-8"),
        )
        first = f"Put your model and data into {program}."
    peers = ["--peers", str(config.federate.client_num), "--run-dir", "trial"]
    return [
        *_notes(config),
        f"{first} Try it on this machine:",
        f"  p2pfl-torrent run {shlex.join([*peers, str(program), str(configuration)])}",
    ]


def _notes(config: PeerConfig) -> Iterator[str]:
    if config.security.secret:
        yield HAS_SECRET
    elif config.swarm.name == PeerConfig().swarm.name:
        yield UNNAMED
    if not conflicting_setting(config, DRIFT_KEY):
        yield DRIFT_IS_OFF if config.federate.drift_correction == "off" else DRIFT_IS_ON


def _write_new(target: str, text: str, *, is_private: bool = False) -> None:
    try:
        create_text_file(Path(target), repair_text(text), is_private=is_private)
    except FileExistsError:
        raise _already_exists(target) from None
    except OSError as error:
        raise InitError(f"{target} cannot be written: {error.strerror}.") from error


def _already_exists(target: str) -> InitError:
    return InitError(
        f"{target} already exists and was not changed: give another name, as in "
        "`p2pfl-torrent init other.yaml`."
    )


def _ask(config: PeerConfig, question: Question) -> PeerConfig:
    """Ask until the answer is valid; an empty answer, or the end of input, keeps the default."""
    default = attrgetter(question.key)(config)
    shown = ", ".join(default) if isinstance(default, list) else default
    if question.key == ROUNDS:
        shown = "as many as suit the program"
    while True:
        print(f"{question.text} [{shown}] ", end="", file=sys.stderr, flush=True)
        answer = sys.stdin.readline().strip()
        if not answer:
            return config
        try:
            return _with_answer(config, question.key, answer)
        except ConfigError as error:
            print_lines(error, file=sys.stderr)


def _with_answer(config: PeerConfig, key: str, given: float | str) -> PeerConfig:
    """Return the configuration with the value of an option or an answer.

    Raises:
        ConfigError: the value is not valid.
    """
    default = attrgetter(key)(PeerConfig())
    value: object = given
    if isinstance(default, int) and str(given).isdecimal():
        value = int(given)
    elif isinstance(default, list):
        value = [given]
    changed = config.with_values(**{key.replace(".", "__"): value})
    configured_recipe(changed.task)
    return changed


def _next_steps(target: str, config: PeerConfig) -> Iterator[str]:
    peers = config.federate.client_num
    start = f"python {shlex.join([str(Path(target).with_name(PROGRAM)), target])}"
    yield "Or start each peer in a terminal of its own:"
    yield f"  {start} --part 1"
    if peers > 1:
        yield f"  {start} --part 2 --bootstrap ADDRESS"
        others = "" if peers == 2 else f", and so on to --part {peers}"
        yield f"ADDRESS is the one that the first peer prints{others}."
        yield "On several machines of one network, give every peer --lan and no --bootstrap."
    join = f"p2pfl-torrent join {shlex.quote(target)} --part 1/{peers}"
    yield f"`{join}` trains the built-in {config.task.recipe} instead."
