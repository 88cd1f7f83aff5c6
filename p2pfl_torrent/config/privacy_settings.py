"""Checks the keys about privacy, and derives the terms that follow from them."""

from collections.abc import Iterator

from p2pfl_torrent.config.sections import Sections
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.membership.credentials import merkle_root
from p2pfl_torrent.core.privacy.private_change import PrivacyTerms
from p2pfl_torrent.core.run_length import is_unlimited
from p2pfl_torrent.core.secure_sums.sum_group import (
    MAX_SUM_CHUNKS,
    MAX_SUM_MEMBERS,
    MIN_SUM_MEMBERS,
    SecureSumTerms,
    default_needed,
    max_conspirators,
)

MIN_NOISE_MULTIPLIER = 0.001  # epsilon is half a million after one update


def check_privacy(config: Sections) -> None:
    """Raise a ConfigError if noise or secure sums do not fit the other settings."""
    _check_noise(config)
    if config.federate.secure_sums:
        _check_secure_settings(config)
        _check_secure_numbers(config)


def _check_noise(config: Sections) -> None:
    privacy = config.privacy
    if privacy.noise_multiplier and not privacy.clip_norm:
        raise ConfigError(
            "privacy.noise_multiplier is set, but privacy.clip_norm is 0: set that too, since "
            "noise hides only a change of limited size."
        )
    if privacy.max_epsilon and not privacy.noise_multiplier:
        raise ConfigError(
            "privacy.max_epsilon is set, but privacy.noise_multiplier is 0: set that too, since "
            "without noise epsilon has no bound."
        )
    if 0 < privacy.noise_multiplier < MIN_NOISE_MULTIPLIER:
        raise ConfigError(
            f"privacy.noise_multiplier is {privacy.noise_multiplier:g}, which protects nothing: "
            f"make it {MIN_NOISE_MULTIPLIER} or more, or 0."
        )


def _check_secure_settings(config: Sections) -> None:
    chunk, security = config.chunk, config.security
    is_listed = security.admission == "allowlist" and not security.authorities
    if not is_listed and not (security.admission == "invitation" and security.allow):
        raise ConfigError(
            "federate.secure_sums needs all members to be known: list them in security.allow, and "
            "set security.admission to invitation, or to allowlist without security.authorities."
        )
    if chunk.num_chunks > MAX_SUM_CHUNKS:
        raise ConfigError(
            f"chunk.num_chunks is {chunk.num_chunks}: with federate.secure_sums it must be at most "
            f"{MAX_SUM_CHUNKS}."
        )


def _check_secure_numbers(config: Sections) -> None:
    federate, (members, needed) = config.federate, _members_and_needed(config)
    if not MIN_SUM_MEMBERS <= members <= MAX_SUM_MEMBERS:
        raise ConfigError(
            f"federate.secure_sums needs {MIN_SUM_MEMBERS} to {MAX_SUM_MEMBERS} members in "
            f"security.allow, not {members}: change the list, or turn it off."
        )
    if max_conspirators(members, needed) < 1:
        raise ConfigError(
            f"federate.secure_absent is {federate.secure_absent}, with which one of {members} "
            f"members could read another's update: make it {members // 2 - 1} or less."
        )
    if federate.client_num < needed:
        raise ConfigError(
            f"federate.client_num is {federate.client_num}, but a secure sum needs {needed} of the "
            f"{members} members in security.allow: raise it, or list only members that train."
        )
    if config.privacy.conspirators > (most := max_conspirators(members, needed)):
        raise ConfigError(
            f"privacy.conspirators is {config.privacy.conspirators}, but these secure sums "
            f"withstand {most}: lower it, or {_withstand_more(members, needed)}."
        )
    if members * federate.max_num_samples >= 2**32:
        raise ConfigError(
            f"federate.max_num_samples is {federate.max_num_samples}: with federate.secure_sums "
            f"and {members} members it must be at most {(2**32 - 1) // members}."
        )


def _withstand_more(members: int, needed: int) -> str:
    return "lower federate.secure_absent" if needed < members else "add members"


def _members_and_needed(config: Sections) -> tuple[int, int]:
    members, absent = len(set(config.security.allow)), config.federate.secure_absent
    return members, default_needed(members) if absent < 0 else members - absent


def privacy_warnings(config: Sections) -> Iterator[str]:
    """Yield a warning for each setting that protects less than a user may expect."""
    if config.privacy.noise_multiplier and not config.storage.state_dir:
        yield (
            "The privacy account is lost when this peer stops, so after a restart the reported "
            "epsilon would be too low: set state_dir."
        )
    has_no_budget = config.privacy.noise_multiplier and not config.privacy.max_epsilon
    if has_no_budget and is_unlimited(config.federate.total_round_num):
        yield (
            "The run has no last round, so epsilon grows without limit, and the noise will protect "
            "ever less: set privacy.max_epsilon."
        )
    if config.privacy.clip_norm and not config.bittorrent.enable:
        yield (
            "With bittorrent.enable: false, nothing is clipped and no noise is added, so the model "
            "is not private. Turn it on, or remove the section privacy."
        )
    members, needed = _members_and_needed(config)
    if config.federate.secure_sums and needed < members and not config.privacy.noise_multiplier:
        yield (
            "federate.secure_sums hides an update only until its site misses a round: members can "
            "then compute it from the sums with and without it. Set federate.secure_absent to 0, "
            "or add noise."
        )
    if config.federate.secure_sums and max_conspirators(members, needed) == 1:
        yield (
            "federate.secure_sums hides an update from any single member, but here two members "
            f"together can read it. To protect it better, {_withstand_more(members, needed)}."
        )


def secure_sum_terms(config: Sections) -> SecureSumTerms | None:
    """Return the genesis's terms about secure sums; None if they are off."""
    if not config.federate.secure_sums:
        return None
    privacy = privacy_terms(config)
    # A clipped update is never cut: that would remove some of its noise.
    largest = config.federate.secure_range if privacy is None else privacy.largest_change
    is_invited = config.security.admission == "invitation"
    members = merkle_root(config.security.allow) if is_invited else ""
    return SecureSumTerms(_members_and_needed(config)[1], largest, members)


def privacy_terms(config: Sections) -> PrivacyTerms | None:
    """Return the genesis's terms about differential privacy; None if it is off."""
    privacy = config.privacy
    if not privacy.clip_norm:
        return None
    shares = 1
    if config.federate.secure_sums:  # the honest owners of the smallest sum that can be opened
        shares = _members_and_needed(config)[1] - privacy.conspirators
    return PrivacyTerms(privacy.clip_norm, privacy.noise_multiplier, shares)
