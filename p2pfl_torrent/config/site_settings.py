"""Checks the keys that list a swarm's sites, and gives PeerIds their names."""

import os
import re
from collections import Counter
from collections.abc import Iterable, Mapping

from p2pfl_torrent.config.sections import Sections
from p2pfl_torrent.core.errors import ConfigError, quoted, shorten
from p2pfl_torrent.core.parsing.user_input import is_printable_name, normalize_name
from p2pfl_torrent.wording import short_id

MAX_SITE_NAME = 32  # characters; a name must fit into a column of the view

_PEER_ID = re.compile(r"(?<![\w/])12D3KooW\w{44}")  # except in an address, which users copy
_REFUSING = re.compile(r"(?<!\S)/\S+(?= refused: )")  # an address that works needs no copying


def is_valid_name(name: str) -> bool:
    """Whether a text can be a site's name. Two dots are kept for the ends of PeerIds."""
    is_plain = is_printable_name(name) and name == name.strip() and ".." not in name
    return is_plain and 0 < len(name) <= MAX_SITE_NAME


class SiteNames:
    """The names in ``swarm.sites``, and those that the other sites have given themselves.

    Attributes:
        by_id: each named PeerId with its name. It is replaced and never changed, so that any thread
            may read it.
    """

    def __init__(self, config: Sections) -> None:
        self._listed = {peer: name for name, peer in config.swarm.sites.items()}
        self._announced: dict[str, str] = {}
        self._arguments = config._origin.arguments
        self.by_id = self._listed

    def announce(self, names: Mapping[str, str]) -> None:
        """Take the names that peers have given themselves; ignore invalid ones and listed peers.

        Each peer with a name that another one has too gets the end of its PeerId after it. So all
        sites show the same names, and none can pass for another.
        """
        given = {peer: normalize_name(name) for peer, name in names.items() if name}
        valid = {peer: name for peer, name in given.items() if is_valid_name(name)}
        if valid.items() <= self._announced.items():
            return
        self._announced |= valid
        uses = Counter(name.casefold() for name in (self._announced | self._listed).values())
        self.by_id = {
            peer: name if uses[name.casefold()] == 1 else f"{name}{short_id(peer)}"
            for peer, name in self._announced.items()
        } | self._listed

    def shown(self, peer: str) -> str:
        """Return the name of a peer, or the end of its PeerId if it has none."""
        return self.by_id.get(peer) or short_id(peer)

    def of(self, peer: str) -> str:
        """Return the name of a peer, or its PeerId if it has none."""
        return self.by_id.get(peer, peer)

    def at(self, address: str) -> str:
        """Return the name of the peer at an address, or the address if it has none."""
        return self.by_id.get(address.rpartition("/")[2], address)

    def in_text(self, text: str, *, keep_ids: bool = False) -> str:
        """Replace the PeerIds in a text by names, or with ``keep_ids`` add the names.

        A key that the program sets by an argument gets that argument's name.
        """

        def name(found: re.Match[str]) -> str:
            known = self.of(found[0])
            is_done = known == found[0] or text.endswith(f"{known} (", 0, found.start())
            return found[0] if is_done else f"{known} ({found[0]})" if keep_ids else known

        text = _REFUSING.sub(lambda found: self.at(found[0]), name_arguments(text, self._arguments))
        return _PEER_ID.sub(name, text) if self.by_id else text


def name_arguments(text: str, arguments: Iterable[tuple[str, str]]) -> str:
    """Replace each key in a text by the name under which the user knows it."""
    for key, name in arguments:
        text = re.sub(rf"{re.escape(key)}\b", name, text)
    return text


def check_sites(config: Sections) -> None:
    """Raise ConfigError if the lists of sites contradict each other or the other keys."""
    swarm, security, storage = config.swarm, config.security, config.storage
    _check_names(config)
    for key, peers in (("security.allow", security.allow), ("swarm.sites", swarm.sites.values())):
        for peer, count in Counter(peers).items():
            if count > 1:
                names = " and ".join(name for name, each in swarm.sites.items() if each == peer)
                raise ConfigError(
                    f"{key} has {peer}{names and f' ({names})'} {count} times: list each site "
                    "once, with the PeerId of its own key."
                )
    if storage.previous_dir and storage.state_dir in ("", storage.previous_dir):
        raise ConfigError(
            "storage.previous_dir is set, so the next run needs a directory of its own: name a new "
            "one in state_dir."
        )
    if storage.fresh and storage.before_round:
        raise ConfigError(
            "storage.fresh starts from the program's weights, and storage.before_round from an "
            "earlier model: set only one of them."
        )
    if swarm.newcomer and not config.network.bootstrap:
        raise ConfigError(
            "swarm.newcomer is true, but network.bootstrap is empty: list another site."
        )


def _check_names(config: Sections) -> None:
    swarm = config.swarm
    for name in swarm.sites:
        if not (name.strip() and is_printable_name(name) and len(name) <= MAX_SITE_NAME):
            raise ConfigError(
                f"swarm.sites has the name {quoted(name)}: use 1 to {MAX_SITE_NAME} characters."
            )
    if swarm.site_name and not is_valid_name(swarm.site_name):
        raise ConfigError(
            f"swarm.site_name is {quoted(swarm.site_name)}: use 1 to {MAX_SITE_NAME} printable "
            "characters, without two dots in a row, and without a space at either end."
        )
    if swarm.site and not swarm.sites:
        raise ConfigError(
            f"swarm.site is {quoted(swarm.site)}, but swarm.sites is empty: give the swarm's "
            "current file first, and then the site's own. To only name this site, set "
            "swarm.site_name instead."
        )
    if swarm.site and swarm.site not in swarm.sites:
        raise ConfigError(
            f"swarm.site is {quoted(swarm.site)}, but the sites of {swarm.name!r} are "
            f"{shorten(', '.join(swarm.sites))}: use the two files of a run that has this site."
        )


def missing_members(config: Sections) -> str:
    """Return a sentence if a new run would wait for more members than may take part."""
    security, wanted = config.security, config.federate.client_num
    listed, state_dir = len(security.allow), config.storage.state_dir
    is_closed = config.federate.secure_sums or (listed > 0 and not security.authorities)
    if not is_closed or listed >= wanted:
        return ""
    if state_dir and os.path.exists(os.path.join(state_dir, "genesis.json")):
        return ""  # federate.client_num cannot change within a run
    missing = [name for name, peer in config.swarm.sites.items() if peer not in security.allow]
    return (
        f"federate.client_num is {wanted}, but security.allow lists only {listed}: add "
        f"{shorten(', '.join(missing)) or 'the missing PeerIds'} there, or lower "
        "federate.client_num."
    )
