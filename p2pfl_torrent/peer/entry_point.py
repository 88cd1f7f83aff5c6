"""`join`: the short way to make a peer, which prints its address and its progress."""

import difflib
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from types import EllipsisType
from typing import Any, Literal

from p2pfl_torrent.config import ConfigSource, ConfigSources, PeerConfig, combine_sources
from p2pfl_torrent.config.open_keys import as_proposal
from p2pfl_torrent.config.peer_config import dotted
from p2pfl_torrent.config.plain_names import PLAIN_NAME_OF, PLAIN_NAMES
from p2pfl_torrent.config.site_settings import name_arguments
from p2pfl_torrent.config.unknown_keys import similar_key
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing.user_input import is_sequence
from p2pfl_torrent.learning.gradient_stats import GradientStats
from p2pfl_torrent.learning.ranks.rank_group import count_ranks
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer.blocking_peer import Peer
from p2pfl_torrent.peer.member.inputs import list_sources
from p2pfl_torrent.peer.model.local_model import Evaluate
from p2pfl_torrent.peer.node.local_peer import AddressPrinter
from p2pfl_torrent.peer.outputs.error_output import print_errors_briefly
from p2pfl_torrent.peer.ranks.distributed_peer import DistributedPeer
from p2pfl_torrent.system.signatures import signature_of

USUAL_ARGUMENTS = ("address", "listen", "peers", "rounds", "deadline")
"""Messages advise these arguments to a program without ``config=``, even if it passes none."""

Addresses = str | Sequence[str]
Deadline = float | str | EllipsisType | None
"""Seconds, a time such as ``"10 min"``, None for no deadline, or ``...`` to change nothing."""


def join(
    model: Module,
    address: Addresses | None = None,
    *,
    peers: int | None = None,
    rounds: int | Literal["unlimited"] | None = None,
    topology: str | None = None,
    importance: str | None = None,
    deadline: Deadline = ...,
    state_dir: str | os.PathLike[str] | None = None,
    site: str | None = None,
    listen: Addresses | None = None,
    config: ConfigSources = (),
    evaluate: Evaluate | None = None,
    optimizer: Any = None,
    gradients: GradientStats | None = None,
    **options: Any,
) -> Peer | DistributedPeer:
    """Return a peer for a ``with`` block, which prints its address and shows its progress.

    It is a `Peer`, or a `DistributedPeer` in a process group of several ranks.

    Args:
        model: any ``torch.nn.Module``.
        address: what another peer of the swarm has printed, or a list of such addresses. Without
            one, and without ``network.bootstrap``, this peer starts the swarm.
        peers: how many peers round 1 waits for: ``federate.client_num``, by default 2.
        rounds: ``federate.total_round_num``, by default 10. With ``"unlimited"``, the run has no
            last round.
        topology: who is whose neighbour, such as ``"ring"``: ``topology.type``.
        importance: how chunks are ranked, such as ``"snip"``: ``chunk.importance_method``.
        deadline: how long a round's exchange may take, in seconds or as in ``"10 min"``:
            ``bittorrent.timeout``. By default there is none; None removes that of ``config``.
        state_dir: where the peer keeps what it needs to resume: ``storage.state_dir``.
        site: the name under which all sites show this one, such as ``"north"``.
        listen: ``network.listen``; ``"/ip4/0.0.0.0/tcp/4001"`` lets other machines in.
        config: a YAML file, a dictionary such as ``{"federate.overlap": True}``, or a list of
            these. Later keys replace earlier ones, and the arguments above replace them all.
        evaluate, optimizer, gradients: as `Peer`.
        options: further arguments of `Peer`, such as ``same`` and ``show_progress``, and keys
            with two underscores, such as ``federate__overlap=True``.

    Raises:
        ConfigError: a key or an argument is wrong.
    """
    options |= given_arguments(
        peers=peers, rounds=rounds, topology=topology, importance=importance, deadline=deadline,
        state_dir=state_dir, site=site, listen=listen, evaluate=evaluate, optimizer=optimizer,
        gradients=gradients,
    )  # fmt: skip
    return plan_peer(join, model, address, config=config, **options).make_peer()


def given_arguments(**arguments: Any) -> dict[str, Any]:
    """Return the arguments that the user has passed. None counts as passed only for a deadline."""
    return {
        name: value
        for name, value in arguments.items()
        if value is not (... if name == "deadline" else None)
    }


@dataclass(frozen=True, slots=True)
class PeerPlan:
    """The class and the checked arguments of a peer that is yet to be created.

    Attributes:
        sources: of the keys that the user has given.
    """

    kind: type[Peer | DistributedPeer]
    config: PeerConfig
    model: Module
    options: Mapping[str, Any]
    sources: tuple[ConfigSource, ...]

    def with_rounds(self, rounds: int, *, is_proposal: bool) -> PeerPlan:
        """Return a copy with a number of rounds that follows from the program."""
        config = self.config.with_values(federate__total_round_num=rounds)
        origin = replace(config._origin, arguments=self.config._origin.arguments)
        config = replace(config, _origin=origin)
        return replace(self, config=as_proposal(config) if is_proposal else config)

    def make_peer(self) -> Peer | DistributedPeer:
        return self.kind(self.config, self.model, **self.options)


def plan_peer(
    caller: Callable[..., object],
    model: Module,
    address: Addresses | None,
    /,
    *,
    config: ConfigSources = (),
    **options: Any,
) -> PeerPlan:
    """Check the arguments of `join`, and combine them into a configuration.

    Args:
        caller: the public function, which errors name.
        options: a result of ``given_arguments``, and the caller's other keywords.
    """
    function = caller.__name__
    if options.setdefault("show_progress", True):
        print_errors_briefly()
    options.setdefault("on_address", AddressPrinter(_print_address))
    if not isinstance(model, Module):
        raise ConfigError(f"The model is {quoted(model)}: give {function} {_wanted_model(model)}.")
    if is_configuration(address):
        raise ConfigError(
            f"The second argument of {function} is another peer's address: pass a file or keys as "
            "config=."
        )
    kind = DistributedPeer if count_ranks() > 1 else Peer
    known = signature_of(kind).parameters
    if unusable := options.keys() & signature_of(Peer).parameters.keys() - known.keys():
        raise ConfigError(f"{min(unusable)}= does not work with several ranks: leave it out.")
    given = {name: options.pop(name) for name in PLAIN_NAMES if name in options}
    if address:
        given["address"] = address
    keys = {name: options.pop(name) for name in list(options) if name not in known}
    if unknown := [name for name in keys if "__" not in name and "." not in name]:
        advice = _suggestion(unknown[0], function, [*known, *signature_of(caller).parameters])
        raise ConfigError(f"{function} takes no {unknown[0]}=; {advice}")
    advised = [] if config else [n for n in USUAL_ARGUMENTS if PLAIN_NAMES[n] not in dotted(keys)]
    arguments = {
        PLAIN_NAMES[name]: "the address" if name == "address" else f"{name}="
        for name in (*given, *advised)
    }
    sources = (
        *list_sources(config),
        dotted(keys),
        {PLAIN_NAMES[name]: value for name, value in given.items()},
    )
    try:
        combined = combine_sources(*sources)
    except ConfigError as error:
        error.args = (name_arguments(str(error), arguments.items()),)
        raise
    if "peers" in given and combined.federate.client_num == 1 and combined.bittorrent.enable:
        raise ConfigError(
            "peers=1 leaves nobody to average with: count this peer and the others. To train "
            "alone, pass bittorrent__enable=False."
        )
    names = dict(combined._origin.arguments) | arguments
    combined = replace(combined, _origin=replace(combined._origin, arguments=tuple(names.items())))
    return PeerPlan(kind, combined, model, options, sources)


def _wanted_model(given: object) -> str:
    for kind, container in (((list, tuple), "ModuleList"), (Mapping, "ModuleDict")):
        if isinstance(given, kind):
            return f"a torch.nn.Module first, or several in one torch.nn.{container}"
    return "a torch.nn.Module first"


def _suggestion(name: str, function: str, arguments: Iterable[str]) -> str:
    if name.endswith("epochs") and function == "attach":
        return "did you mean epochs=?"
    if name.endswith("epochs"):
        return "your loop does the training: pass the number of exchanges as rounds=."
    if name == "name" and function != "agree":  # which has names=
        return "did you mean site=, the name of this site, or swarm__name=, that of the swarm?"
    others = {*PLAIN_NAMES, *arguments} - {name, "options"}
    close = difflib.get_close_matches(name, others, 1, 0.8)
    key = similar_key(PeerConfig, name)
    if not close and key and not key.startswith("task"):  # those are for the built-in recipes
        is_section = "." not in key and key not in PLAIN_NAMES
        close = [f"{key}__KEY" if is_section else PLAIN_NAME_OF.get(key, key.replace(".", "__"))]
    return (
        f"did you mean {close[0]}=?"
        if close
        else f"help(p2pfl_torrent.{function}) lists its arguments."
    )


def is_configuration(address: object) -> bool:
    """Whether a file or keys were passed in place of an address."""
    if is_sequence(address):
        return any(map(is_configuration, address))
    if isinstance(address, str):
        return address.endswith((".yaml", ".yml"))
    return isinstance(address, (PeerConfig, Mapping, os.PathLike))


def _print_address(address: str) -> None:
    print(address, flush=True)  # also into a pipe or a job's log, while this peer waits
