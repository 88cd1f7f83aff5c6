"""Checks the keys about privacy, and derives the terms that follow from them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.aggregators import Aggregator
from p2pfl_torrent.core.privacy.private_change import PrivacyTerms

if TYPE_CHECKING:
    from p2pfl_torrent.config.peer_config import PeerConfig

MIN_NOISE_MULTIPLIER = 0.001  # epsilon is half a million after one update


def check_privacy(config: PeerConfig, aggregator: Aggregator) -> None:
    """Raise a ConfigError if the section ``privacy`` does not fit the other settings."""
    privacy = config.privacy
    if privacy.noise_multiplier and not privacy.clip_norm:
        raise ConfigError(
            "privacy.noise_multiplier is set, but privacy.clip_norm is 0: set that too, since "
            "noise hides only a change of limited size."
        )
    if 0 < privacy.noise_multiplier < MIN_NOISE_MULTIPLIER:
        raise ConfigError(
            f"privacy.noise_multiplier is {privacy.noise_multiplier:g}, which protects nothing: "
            f"make it {MIN_NOISE_MULTIPLIER} or more, or 0."
        )
    if privacy.clip_norm and aggregator.has_controls:
        raise ConfigError(
            f"privacy.clip_norm is set, but {aggregator.name} also shares control variates, which "
            "it does not protect: choose another federate.aggregator."
        )


def privacy_terms(config: PeerConfig) -> PrivacyTerms | None:
    """Return the genesis's terms about differential privacy; None if it is off."""
    privacy = config.privacy
    if not privacy.clip_norm:
        return None
    return PrivacyTerms(privacy.clip_norm, privacy.noise_multiplier, noise_shares=1)
