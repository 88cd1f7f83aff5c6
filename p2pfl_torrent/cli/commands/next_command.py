"""``p2pfl-torrent next``: writes the files of a consortium's next run, from those of the last."""

import re
from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

from p2pfl_torrent.cli.command_output import print_lines
from p2pfl_torrent.cli.consortium_files import (
    RunFiles,
    first_site_keys,
    member_keys,
    run_suffix,
)
from p2pfl_torrent.cli.named_sites import NamedSite, check_distinct, parse_site, with_local_keys
from p2pfl_torrent.config import PeerConfig, read_text, read_yaml
from p2pfl_torrent.config.config_schema import absolute_path, iterate_keys
from p2pfl_torrent.config.key_validation import check_keys, flatten
from p2pfl_torrent.config.open_keys import SECURE_ABSENT, START_WEIGHTS
from p2pfl_torrent.config.plain_names import places_of
from p2pfl_torrent.config.swarm_secret import new_secret, without_secret
from p2pfl_torrent.config.swarm_terms import admission_terms
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.membership.credentials import invitation_from_text, read_invitation
from p2pfl_torrent.core.parsing.user_input import match_word
from p2pfl_torrent.core.secure_sums.sum_group import MIN_SUM_MEMBERS
from p2pfl_torrent.peer.node.admission_controller import MAX_INVITATION_FILE
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.wording import joined, some_of

PATH_KEYS = [
    key for key, item, _ in iterate_keys(PeerConfig) if item.metadata["normalize"] is absolute_path
]
FOR_ONE_RUN = ("swarm.newcomer", "storage.before_round", "storage.fresh")
Keys = dict[str, Any]


def run(arguments: Namespace) -> int:
    """Write the files, and print how the sites start."""
    if arguments.fresh and arguments.before_round:
        raise ConfigError(
            "--fresh starts from the program's weights, and --before-round from an earlier model: "
            "give only one of them."
        )
    path = Path(arguments.config)
    config, common = PeerConfig.load(path), _read_keys(path)
    number = _number_of_run(path, config)
    old = _read_sites(path, config, number)
    least = MIN_SUM_MEMBERS if config.federate.secure_sums or arguments.secure_sums else 2
    sites = _next_sites(list(old), arguments.drop or (), arguments.add or (), path.parent, least)
    before = {site.peer: keys for site, keys in old.items()}
    if not arguments.fresh and not any(site.peer in before for site in sites):
        raise ConfigError("No site of this run would be left to bring its model: keep one.")
    own = _own_keys(sites, old, path, number)
    if arguments.fresh:
        for keys in own.values():
            keys.pop("swarm.newcomer", None)
    listed = map(without_secret, config.network.bootstrap)
    nodes = [each for each in listed if each.rpartition("/")[2] not in before]
    for key in FOR_ONE_RUN:
        common.pop(key, None)
    common |= _changed_keys(arguments, config, number, len(old), len(sites))
    _renew_secret(common, is_site_dropped=bool(arguments.drop))
    common |= member_keys(sites, common, [*nodes, *(arguments.bootstrap or ())])
    target = path.with_stem(_renumbered(path.stem, number, number + 1))
    if target.exists():
        raise ConfigError(
            f"{target} already exists, so nothing was written. For the run after that one, give "
            f"{target} instead; to write it again, first delete the files of its run."
        )
    files = RunFiles(target, common, own, number + 1)
    authority = arguments.authority and Path(arguments.authority)
    named = [parse_site(each).peer for each in arguments.add or ()]
    notes = files.write({}, authority, arguments.days, named)
    print_lines(*notes, *files.instructions("train.py", arguments.days))
    print_lines("If the current run is not over, all sites stop it first.")
    _print_start(arguments, [site.name for site in sites if site.peer not in before])
    if arguments.drop and common.get("security.admission") == "open":
        print_lines("Note: the swarm is open, so a dropped site can still join.")
    changed = {site.peer for site in sites} ^ before.keys()
    if changed and common.get("federate.secure_sums"):
        names = joined([site.name for site in (*old, *sites) if site.peer in changed])
        print_lines(
            f"Note: the sums of the two runs differ by the values of {names}. If both runs pass "
            "the same statistics to peer.sum, comparing them reveals those values, despite secure "
            "sums. To avoid that, reuse the earlier results."
        )
    if arguments.fresh and common.get("federate.secure_sums"):
        print_lines(
            "Note: if both runs call agree, comparing its results reveals what has changed, such "
            "as one site's correction, despite secure sums."
        )
    return 0


def _renew_secret(common: Keys, *, is_site_dropped: bool) -> None:
    """Give the next run a secret that only its sites know, if it admits by a secret."""
    if common.get("security.admission", "secret") != "secret":
        common.pop("security.secret", None)
    elif is_site_dropped or not common.get("security.secret"):
        common["security.secret"] = new_secret()


def _print_start(arguments: Namespace, added: Sequence[str]) -> None:
    """Print what the next run begins with."""
    if arguments.fresh:
        print_lines("The run starts from the program's weights, so let it load no old checkpoint.")
        print_lines("The sites that stay keep their keys and their privacy accounts.")
        return
    back = arguments.before_round
    model = f"model from before round {back}" if back else "last model"
    print_lines(f"The sites that stay keep its {model}, their keys and their privacy accounts.")
    if added:
        print_lines(f"The others send that model to {joined(added)}.")


def _read_keys(path: Path) -> Keys:
    """Return the keys in a file, with paths as they are written: they are another machine's."""
    data = read_yaml(path) or {}
    paths: Keys = {}
    for key in (*PATH_KEYS, "security.invitation"):
        for holder, name in places_of(data, key):
            paths[key] = holder.pop(name)
    try:
        return flatten(PeerConfig, check_keys(PeerConfig, data)) | paths
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error


def _number_of_run(path: Path, config: PeerConfig) -> int:
    """Return 2 for the files of a second run, whose names end as the swarm's does, and so on."""
    found = re.search(r"-([1-9]\d{0,5})$", path.stem)
    if found is None or not config.swarm.name.endswith(found[0]):
        return 1
    stems = [NamedSite(name).stem for name in config.swarm.sites]
    return (
        int(found[1])
        if any(path.with_name(f"site-{s}{found[0]}.yaml").exists() for s in stems)
        else 1
    )


def _renumbered(name: str, run: int, other_run: int) -> str:
    """Return the name that a file or directory of one run has in another."""
    return name.rstrip("/\\").removesuffix(run_suffix(run)) + run_suffix(other_run)


def _read_sites(path: Path, config: PeerConfig, number: int) -> dict[NamedSite, Keys]:
    """Return the sites of this run, each with the keys in its own file."""
    addresses = {
        peer: address
        for address, _, peer in (
            without_secret(each).rpartition("/p2p/") for each in reversed(config.network.bootstrap)
        )
    }
    found = {}
    for name, peer in (config.swarm.sites or _numbered_sites(path)).items():
        site = NamedSite(name, peer, addresses.get(peer, ""))
        found[site] = _read_site(path, site, number)
    return found


def _read_site(path: Path, site: NamedSite, number: int) -> Keys:
    """Return the keys in a site's own file for a run."""
    file = path.with_name(f"site-{site.stem}{run_suffix(number)}.yaml")
    keys = _read_keys(file) if file.exists() else {}
    if not keys.get("storage.state_dir"):
        raise ConfigError(
            f"{file} must name the state_dir of {site.name}, which has its model: put that "
            f"site's own file beside {path.name}."
        )
    return keys


def _numbered_sites(path: Path) -> dict[str, str]:
    """Find the PeerIds of the sites of ``init --sites N``, in their invitations or keys."""
    found = {}
    for number in count(1):
        invitation, state = (
            path.with_name(f"invitation-{number}.txt"),
            path.with_name(f"state-{number}"),
        )
        if not path.with_name(f"site-{number}.yaml").exists():
            break
        if invitation.exists():
            credential = invitation_from_text(read_text(invitation, MAX_INVITATION_FILE))
            found[f"site-{number}"] = read_invitation(credential).peer
        elif (state / "identity.key").exists():
            found[f"site-{number}"] = identity_of(state)
    if not found or len(found) < number - 1:
        raise ConfigError(
            f"{path} does not name its sites: give the file that all sites share, and list each in "
            "its swarm.sites, as in `north: 12D3KooW...` for site-north.yaml."
        )
    return found


def _next_sites(
    old: list[NamedSite], drop: Sequence[str], add: Sequence[str], folder: Path, least: int
) -> list[NamedSite]:
    """Return the sites of the next run. A site that is added again gets its new address.

    Args:
        least: the fewest sites with which the run can work.
    """
    names = [site.name for site in old]
    dropped = {match_word(each, names) for each in drop}
    if unknown := dropped.difference(names):
        raise ConfigError(
            f"There is no site {quoted(min(unknown))}: the sites are {some_of(names)}."
        )
    added = list(map(parse_site, add))
    again = {(site.name, site.peer) for site in added}
    kept = [s for s in old if s.name not in dropped and (s.name, s.peer) not in again]
    if twice := [site.name for site in added if site.name in {each.name for each in kept}]:
        raise ConfigError(
            f"{twice[0]} is a site already, and stays unless you drop it. To give it another "
            f"address, write --add {twice[0]}=PEERID@HOST:PORT with its present PeerId."
        )
    check_distinct([*kept, *added])
    if len(kept) + len(added) < least:
        run = "A run with secure sums" if least > 2 else "A run"
        raise ConfigError(f"{run} needs {least} sites or more: drop fewer, or add one.")
    return with_local_keys([*kept, *added], folder)


def _changed_keys(
    arguments: Namespace, config: PeerConfig, number: int, before: int, now: int
) -> Keys:
    """Return the common keys that differ in a next run of ``now`` sites instead of ``before``."""
    federate = config.federate
    wanted = now if federate.client_num >= before else min(federate.client_num, now)
    is_majority = federate.min_members == max(2, federate.client_num // 2 + 1)
    keys: Keys = {
        # Another name voids the invitations of dropped sites, and exposes a site's outdated file.
        "swarm.name": _renumbered(config.swarm.name, number, number + 1),
        "federate.client_num": wanted,
        "federate.min_members": max(
            2, wanted // 2 + 1 if is_majority else min(federate.min_members, wanted)
        ),
    }
    if arguments.before_round:
        keys["storage.before_round"] = arguments.before_round
    if arguments.fresh:
        keys["storage.fresh"] = True
    if arguments.rounds:
        keys["federate.total_round_num"] = arguments.rounds
    if arguments.secure_sums:
        # The previous run's file may have values for the other two keys that protect less.
        keys |= {"federate.secure_sums": True, SECURE_ABSENT: 0, START_WEIGHTS: "same"}
        if admission_terms(config).admits_new_keys:
            keys["security.admission"] = "allowlist"
    return keys


def _own_keys(
    sites: Sequence[NamedSite], old: dict[NamedSite, Keys], path: Path, number: int
) -> dict[NamedSite, Keys]:
    """Return the keys of each site's own file for the run after this one."""
    before = {site.peer: keys for site, keys in old.items()}
    known = {
        site: _continued(site, before[site.peer], number, number + 1, has_moved=site not in old)
        if site.peer in before
        else _returning(site, path, number)
        for site in sites
    }
    parts = {keys.get("task.part") for keys in known.values()}
    free_parts = (part for part in count(1) if part not in parts)
    staying = {before[site.peer].get("task.part") for site in sites if site.peer in before} - {None}
    for site, keys in known.items():
        if site.peer not in before and keys.get("task.part") in staying:
            keys["task.part"] = next(free_parts)  # its successor has got its part
    return {site: keys or _added(site, next(free_parts), number) for site, keys in known.items()}


def _returning(site: NamedSite, path: Path, number: int) -> Keys:
    """Return the own keys of a site that was dropped before this run; none for a new site."""
    for earlier in range(number - 1, 0, -1):
        file = path.with_stem(_renumbered(path.stem, number, earlier))
        members: Mapping[str, str] = {}
        with suppress(ConfigError):  # the files of old runs need not be kept
            members = PeerConfig.load(file).swarm.sites or _numbered_sites(file)
        for name, peer in members.items():
            if peer == site.peer:
                before = _read_site(path, NamedSite(name), earlier)
                keys = _continued(site, before, earlier, number + 1, has_moved=True)
                return keys | {"swarm.newcomer": True}
    return {}


def _continued(
    site: NamedSite, before: Keys, last_run: int, next_run: int, *, has_moved: bool
) -> Keys:
    """Return the own keys of a site for the next run, from those of its last run."""
    keys = {key: value for key, value in before.items() if key not in FOR_ONE_RUN}
    if has_moved:
        keys.pop("network.announce", None)
        keys |= site.network_keys()
    for key in ("storage.state_dir", "storage.run_dir", "metrics.tensorboard_dir"):
        if keys.get(key):
            keys[key] = _renumbered(keys[key], last_run, next_run)
    return keys | {"swarm.site": site.name, "storage.previous_dir": before["storage.state_dir"]}


def _added(site: NamedSite, part: int, number: int) -> Keys:
    keys = first_site_keys(site, part)
    return keys | {
        "swarm.newcomer": True,
        "storage.run_dir": f"run-{site.stem}{run_suffix(number + 1)}",
    }
