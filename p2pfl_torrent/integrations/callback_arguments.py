"""Checks the arguments of a trainer's callback, and plans its peer from them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from p2pfl_torrent.config import ConfigSource, ConfigSources, PeerConfig, combine_sources
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.user_input import is_sequence
from p2pfl_torrent.integrations.round_counts import DEFAULT_ROUNDS
from p2pfl_torrent.learning.optimizers import Optimizers
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.entry_point import PeerPlan, plan_peer

PeerSource = ConfigSources | Peer | DistributedPeer | None
"""The first argument of a callback."""

_ADDRESS_PREFIXES = ("/ip4/", "/ip6/", "/dns/", "/dns4/", "/dns6/")


@dataclass(slots=True)
class Usage:
    """Whether a callback has trained. Its deep copies share this object."""

    has_trained: bool = False

    def __deepcopy__(self, memo: object) -> Usage:
        return self


class CallbackArguments:
    """The arguments of a callback that joins a swarm itself.

    Args:
        caller: the callback's class, which errors name.
        first, options: the callback's first argument, and those that it has in common with `join`.

    Attributes:
        is_like_attach: False if the first argument is a single configuration. The defaults are then
            those of `Peer`, and the rounds do not follow the trainer's length.
        may_lack_rounds: whether the number of rounds may be a default that nobody has chosen.
        usage: of the callback.

    Raises:
        ConfigError: an argument is wrong.
    """

    def __init__(self, caller: type, first: object, options: Mapping[str, Any]) -> None:
        self._caller = caller
        self._options = dict(options)
        self.usage = Usage()
        self.is_like_attach = True
        if unwanted := options.keys() & {"total_steps", "steps_done", "epochs", "model"}:
            raise ConfigError(f"The callback reads {min(unwanted)} from the trainer: leave it out.")
        chosen = options.keys() & {"rounds", "federate__total_round_num"}
        self.may_lack_rounds = False
        if _is_address(first):
            self._add("address", first)
        elif is_sequence(first):
            self._add("config", first)
        elif isinstance(first, (PeerConfig, str, os.PathLike, Mapping)):
            self._add("config", combine_sources(first))
            self._options.setdefault("on_address", None)
            self.is_like_attach = False
            self.may_lack_rounds = not chosen and _may_lack_rounds(first)
        elif first is not None:
            raise ConfigError(
                f"The callback got {quoted(first)}: give it a PeerConfig or a Peer, or pass your "
                "files as config=."
            )

    @cached_property
    def config(self) -> PeerConfig:
        """The configuration without the trainer's part; ConfigError if a key is wrong."""
        return self.plan_peer(Module(), None, None).config

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what was read from the files, which list the members and their addresses."""
        return {name: value for name, value in vars(self).items() if name != "config"}

    def _add(self, name: str, value: object) -> None:
        if name in self._options:
            raise ConfigError(f"The callback's first argument is its {name}: leave out {name}=.")
        self._options[name] = value

    def plan_peer(
        self, model: Module, optimizer: Optimizers | None, rounds: int | None
    ) -> PeerPlan:
        """Return the plan of a peer for a trainer; ``rounds`` applies unless the user sets it."""
        options: dict[str, Any] = {"optimizer": optimizer, **self._options}
        defaults = {} if rounds is None else {"federate.total_round_num": rounds}
        plan = plan_peer(self._caller, model, options.pop("address", None), defaults, **options)
        if (config := plan.config).chunk.frozen == "auto":
            plan = replace(plan, config=config.with_values(chunk__frozen="compare"))
        return plan


def _is_address(value: object) -> bool:
    if is_sequence(value):
        return all(map(_is_address, value))
    return isinstance(value, str) and (not value or value.startswith(_ADDRESS_PREFIXES))


def _may_lack_rounds(source: ConfigSource) -> bool:
    rounds = combine_sources(source).federate.total_round_num
    if rounds != DEFAULT_ROUNDS or isinstance(source, PeerConfig):  # which has a value for each key
        return rounds == DEFAULT_ROUNDS
    return combine_sources({"rounds": rounds + 1}, source).federate.total_round_num != rounds
