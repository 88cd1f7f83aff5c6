"""`join`: the short way to make a peer, with the settings that suit most programs."""

from __future__ import annotations

import difflib
import inspect
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from p2pfl_torrent.config import ConfigSource, PeerConfig, combine_sources
from p2pfl_torrent.config.peer_config import DEFAULTS_VARIABLE, dotted, keys_from_environment
from p2pfl_torrent.config.site_settings import name_arguments
from p2pfl_torrent.config.unknown_keys import similar_key
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.user_input import is_sequence
from p2pfl_torrent.learning.ranks.rank_group import count_ranks
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer.blocking_peer import Peer
from p2pfl_torrent.peer.outputs.error_output import print_errors_briefly
from p2pfl_torrent.peer.ranks.distributed_peer import DistributedPeer

KEYS = {
    "address": "network.bootstrap",
    "listen": "network.listen",
    "peers": "federate.client_num",
    "rounds": "federate.total_round_num",
}
"""The arguments of `join` that set a key."""

DEFAULTS = {"federate.mode": "auto", "federate.join_timeout": "1 day"}
"""The values that ``init`` writes, too. People at different sites start hours apart."""


def join(
    model: Module,
    address: str | Sequence[str] | None = None,
    *,
    peers: int | None = None,
    rounds: int | None = None,
    listen: str | Sequence[str] | None = None,
    config: ConfigSource | Sequence[ConfigSource] = (),
    **options: Any,
) -> Peer | DistributedPeer:
    """Return a peer for a ``with`` block, which prints its address and shows its progress.

    It is a `Peer`, or a `DistributedPeer` in a process group of several ranks. Two defaults differ
    from theirs, unless ``config`` is a `PeerConfig`: ``federate.mode`` is ``auto``, and
    ``federate.join_timeout`` is a day.

    Args:
        model: any ``torch.nn.Module``.
        address: what another peer of the swarm has printed, or a list of such addresses. Without
            one, and without ``network.bootstrap``, this peer starts the swarm.
        peers: how many peers round 1 waits for: ``federate.client_num``, by default 2.
        rounds: ``federate.total_round_num``, by default 10.
        listen: ``network.listen``; ``"/ip4/0.0.0.0/tcp/4001"`` lets other machines in.
        config: a YAML file, a dictionary such as ``{"storage.state_dir": "state"}``, or a list of
            these. Later keys replace earlier ones, and the arguments above replace them all.
        options: further arguments of `Peer`, such as ``evaluate`` and ``show_progress``, and keys
            with two underscores, such as ``federate__overlap=True``.

    Raises:
        ConfigError: a key or an argument is wrong.
    """
    options.update(peers=peers, rounds=rounds, listen=listen, config=config)
    return plan_peer(join, model, address, {}, **options).make_peer()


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

    def make_peer(self) -> Peer | DistributedPeer:
        return self.kind(self.config, self.model, **self.options)


def plan_peer(
    caller: Callable[..., object],
    model: Module,
    address: str | Sequence[str] | None,
    defaults: Mapping[str, Any],
    /,
    *,
    peers: int | None = None,
    rounds: int | None = None,
    listen: str | Sequence[str] | None = None,
    config: ConfigSource | Sequence[ConfigSource] = (),
    **options: Any,
) -> PeerPlan:
    """Check the arguments of `join`, and combine them into a configuration.

    Args:
        caller: the public function, which errors name.
        defaults: keys that ``config`` and the other arguments replace.
    """
    function = caller.__name__
    if options.setdefault("show_progress", True):
        print_errors_briefly()
    options.setdefault("on_address", _print_address)
    if not isinstance(model, Module):
        raise ConfigError(f"The model is {quoted(model)}: give {function} {_wanted_model(model)}.")
    if is_configuration(address):
        raise ConfigError(
            f"The second argument of {function} is another peer's address: pass a file or keys as "
            "config=."
        )
    kind = DistributedPeer if count_ranks() > 1 else Peer
    known = inspect.signature(kind).parameters
    if unusable := options.keys() & inspect.signature(Peer).parameters.keys() - known.keys():
        raise ConfigError(f"{min(unusable)}= does not work with several ranks: leave it out.")
    keys = {name: options.pop(name) for name in list(options) if name not in known}
    if unknown := [name for name in keys if "__" not in name and "." not in name]:
        advice = _suggestion(unknown[0], function, [*known, *inspect.signature(caller).parameters])
        raise ConfigError(f"{function} takes no {unknown[0]}=; {advice}")
    given = {"address": address or None, "listen": listen, "peers": peers, "rounds": rounds}
    arguments = tuple(
        (key, "the address" if name == "address" else f"{name}=")
        for name, key in KEYS.items()
        if given[name] is not None or not (config or key in dotted(keys))
    )
    sources = (
        *(config if is_sequence(config) else [config]),
        dotted(keys),
        {KEYS[name]: value for name, value in given.items() if value is not None},
    )
    try:
        combined = combine_sources(
            DEFAULTS, keys_from_environment(DEFAULTS_VARIABLE), defaults, *sources
        )
    except ConfigError as error:
        error.args = (name_arguments(str(error), arguments),)
        raise
    if peers is not None and combined.federate.client_num == 1 and combined.bittorrent.enable:
        raise ConfigError(
            "peers=1 leaves nobody to average with: count this peer and the others. To train "
            "alone, pass bittorrent__enable=False."
        )
    combined = replace(combined, _origin=replace(combined._origin, arguments=arguments))
    return PeerPlan(kind, combined, model, options, sources)


def _wanted_model(given: object) -> str:
    for kind, container in (((list, tuple), "ModuleList"), (Mapping, "ModuleDict")):
        if isinstance(given, kind):
            return f"a torch.nn.Module first, or several in one torch.nn.{container}"
    return "a torch.nn.Module first"


def _suggestion(name: str, function: str, arguments: Iterable[str]) -> str:
    if name.endswith("epochs"):
        length = "its length as total_steps=, and " if function == "attach" else ""
        return f"your loop does the training: pass {length}the number of exchanges as rounds=."
    close = difflib.get_close_matches(name, [*KEYS, *arguments], 1, 0.8)
    key = similar_key(PeerConfig, name)
    if not close and key and not key.startswith("task."):  # those are for the built-in recipes
        close = [each for each in KEYS if KEYS[each] == key] or [key.replace(".", "__")]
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
