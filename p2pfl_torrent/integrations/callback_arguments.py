"""Checks the arguments of a trainer's callback, and plans its peer from them."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from p2pfl_torrent.config import ConfigSources, PeerConfig, combine_sources
from p2pfl_torrent.config.open_keys import FROZEN
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.parsing.user_input import is_sequence
from p2pfl_torrent.learning.optimizers import Optimizers
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.peer import DistributedPeer, Peer
from p2pfl_torrent.peer.entry_point import PeerPlan, plan_peer
from p2pfl_torrent.peer.node.stored_settings import is_open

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
        has_single_config: whether the first argument is a single configuration.
        usage: of the callback.

    Raises:
        ConfigError: an argument is wrong.
    """

    has_single_config = False

    def __init__(self, caller: type, first: object, options: Mapping[str, Any]) -> None:
        self._caller = caller
        self._options = dict(options)
        self.usage = Usage()
        if unwanted := options.keys() & {"total_steps", "steps_done", "epochs", "model"}:
            raise ConfigError(f"The callback reads {min(unwanted)} from the trainer: leave it out.")
        if _is_address(first):
            self._add("address", first)
        elif is_sequence(first):
            self._add("config", first)
        elif isinstance(first, (PeerConfig, str, os.PathLike, Mapping)):
            self._add("config", combine_sources(first))
            self._options.setdefault("on_address", None)
            self.has_single_config = True
        elif first is not None:
            raise ConfigError(
                f"The callback got {quoted(first)}: give it a PeerConfig or a Peer, or pass your "
                "files as config=."
            )

    @cached_property
    def config(self) -> PeerConfig:
        """The configuration without the trainer's part; ConfigError if a key is wrong."""
        return self.plan_peer(Module(), None).config

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what was read from the files, which list the members and their addresses."""
        return {name: value for name, value in vars(self).items() if name != "config"}

    def _add(self, name: str, value: object) -> None:
        if name in self._options:
            raise ConfigError(f"The callback's first argument is its {name}: leave out {name}=.")
        self._options[name] = value

    def note_training(self) -> None:
        """Record that a callback with these arguments has begun to train."""
        self.usage.has_trained = True

    def plan_peer(
        self, model: Module, optimizer: Optimizers | None, *, unfreezes: bool = False
    ) -> PeerPlan:
        """Return the plan of a peer for a trainer; ``unfreezes`` is as in ``Training``."""
        options: dict[str, Any] = {"optimizer": optimizer, **self._options}
        if unfreezes and is_open(self.config, FROZEN):
            options[FROZEN] = "send"
        return plan_peer(self._caller, model, options.pop("address", None), **options)


def _is_address(value: object) -> bool:
    if is_sequence(value):
        return all(map(_is_address, value))
    return isinstance(value, str) and (not value or value.startswith(_ADDRESS_PREFIXES))
