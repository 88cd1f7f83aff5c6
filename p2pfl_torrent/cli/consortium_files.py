"""Writes the files of one run of named sites: the swarm's, each site's own, and invitations."""

import shlex
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pfl_torrent.cli.command_output import OutputError, create_text_file
from p2pfl_torrent.cli.named_sites import NamedSite
from p2pfl_torrent.config import MAX_BOOTSTRAP, PeerConfig, privacy_warnings
from p2pfl_torrent.config.key_texts import HEADER, yaml_with_comments
from p2pfl_torrent.config.open_keys import Settings
from p2pfl_torrent.config.swarm_secret import without_secret
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.membership.credentials import DAY, MAX_DATE, format_date
from p2pfl_torrent.wording import printable

SITE_HEADER = "# Only {site} needs this file. Its settings replace those in {common}.\n"


def member_keys(
    sites: Sequence[NamedSite], common: Settings, nodes: Sequence[str]
) -> dict[str, object]:
    """Return the keys of the common file that list the sites.

    Args:
        common: its other keys.
        nodes: addresses of bootstrap nodes that are no sites.

    Raises:
        ConfigError: the sites could not find each other.
    """
    addresses = [f"{site.address}/p2p/{site.peer}" for site in sites if site.address]
    if not addresses and not nodes:
        raise ConfigError(
            "No site has an address, so they cannot find each other: write NAME=PEERID@HOST:PORT, "
            "or give the address of a bootstrap node with --bootstrap."
        )
    keys: dict[str, object] = {
        "swarm.sites": {site.name: site.peer for site in sites},
        "network.bootstrap": [*map(without_secret, nodes), *addresses][:MAX_BOOTSTRAP],
    }
    if common.get("federate.secure_sums") or common.get("security.admission") == "allowlist":
        keys["security.allow"] = [site.peer for site in sites]
    return keys


def first_site_keys(site: NamedSite, part: int) -> dict[str, object]:
    """Return the keys of a site's own file for the first run in which it takes part."""
    return {
        "swarm.site": site.name,
        **site.network_keys(),
        "storage.state_dir": f"state-{site.stem}",
        "storage.run_dir": f"run-{site.stem}",
        "task.part": part,
    }


def run_suffix(number: int) -> str:
    """Return the end of the names of a run's files: nothing for the first run, then ``-2``."""
    return f"-{number}" if number > 1 else ""


@dataclass(frozen=True, slots=True)
class RunFiles:
    """The files of one run.

    Attributes:
        path, common: the file for all sites, and its keys.
        sites: each site with the keys of its own file.
        number: of the run, from 1.
    """

    path: Path
    common: Settings
    sites: Mapping[NamedSite, Settings]
    number: int = 1

    def _site_file(self, site: NamedSite) -> Path:
        return self.path.with_name(f"site-{site.stem}{run_suffix(self.number)}.yaml")

    def _invitation(self, site: NamedSite) -> Path:
        return self.path.with_name(f"invitation-{site.stem}{run_suffix(self.number)}.txt")

    @property
    def _invites(self) -> bool:
        return self.common.get("security.admission") == "invitation"

    def write(
        self, commented: Settings, authority: Path | None, days: float, named: Collection[str]
    ) -> list[str]:
        """Write all files, or none if one exists or a configuration is not valid.

        Args:
            commented: keys for the common file, written as comments.
            authority: directory of the key that invites; needed in a swarm with invitations.
            named: the PeerIds that the user has typed. Only these may be revoked ones.

        Returns:
            A note for each revocation that the files lift.

        Raises:
            P2PFLError: the text says why nothing was written.
        """
        from p2pfl_torrent.peer.setup.authority import Authority, describe_lifting  # imports libp2p

        config = PeerConfig.from_mapping(self.common)
        texts = {self.path: yaml_with_comments(HEADER, self.common, commented)}
        for site, keys in self.sites.items():
            own = {**keys, "swarm.name": config.swarm.name}  # so that runs cannot be mixed up
            if self._invites:
                own["security.invitation"] = self._invitation(site).name
            header = SITE_HEADER.format(site=site.name, common=printable(self.path.name))
            texts[self._site_file(site)] = yaml_with_comments(header, own, {})
        invited = list(self.sites) if self._invites else []
        for path in (*texts, *map(self._invitation, invited)):
            if path.exists():
                raise OutputError(
                    f"{path} already exists, so nothing was written: use another directory."
                )
        if invited and authority is None:
            raise ConfigError(
                "The sites need new invitations: give the directory of the key that invites "
                "with --authority."
            )
        notes = []
        if authority is not None and (invited or config.security.authorities):
            inviter = Authority(config, authority)
            for site in self.sites:
                if revoked_at := inviter.revoked_at(site.peer):
                    if site.peer not in named:
                        raise self._revoked_error(site, revoked_at)
                    notes.append(describe_lifting(site.name, revoked_at))
            texts |= {self._invitation(s): f"{inviter.invite(s.peer, days)}\n" for s in invited}
        _write_all(texts, private=[self.path] if config.security.secret else [])
        return notes

    def _revoked_error(self, site: NamedSite, revoked_at: int) -> ConfigError:
        leave_out = f"with --drop {site.name}" if self.number > 1 else "or give it a new key"
        option = "--add" if self.number > 1 else "--site"
        return ConfigError(
            f"The key of {site.name} was revoked on {format_date(revoked_at)}, so nothing was "
            f"written. Leave the site out {leave_out}. To trust that key again, name it: {option} "
            f"{site.name}={site.peer}, with @HOST:PORT if the site has an address."
        )

    def instructions(self, program: str, days: float) -> Iterator[str]:
        """Yield the lines that say what to send to each site, and how it starts."""
        until = f", with invitations for {days:g} days" if self._invites else ""
        yield f"Wrote {self.path} for all sites, and one file for each{until}."
        if self._invites:
            end = format_date(min(MAX_DATE, round(time.time() + days * DAY)))
            yield f"The sites stop on {end}, unless `p2pfl-torrent invite` invites them again."
        for warning in privacy_warnings(
            PeerConfig.from_mapping({**self.common, "storage.state_dir": "."})
        ):
            yield f"Note: {warning}"
        if any(site.is_on_this_machine for site in self.sites):
            yield (
                "These sites can meet only on this machine. For real sites, run init in another "
                "directory, with --site NAME=PEERID@HOST:PORT."
            )
            yield "Run each command in its own terminal, in the directory of these files:"
        else:
            yield "Send each site the files that its command names."
            yield "The site puts them beside its state directory, and runs the command there:"
        for site in self.sites:
            files = shlex.join([program, self.path.name, self._site_file(site).name])
            line = f"  python {files}    # {site.name}"
            if self._invites:
                line += f", which also needs {self._invitation(site).name}"
            yield line
        yield "With the same two files, `p2pfl-torrent doctor` checks a site before it starts."


def _write_all(texts: Mapping[Path, str], private: Collection[Path]) -> None:
    written: list[Path] = []
    try:
        for path, text in texts.items():
            create_text_file(path, text, is_private=path in private)
            written.append(path)
    except OSError as error:
        for each in written:
            each.unlink()
        raise OutputError(f"{path} cannot be written: {error.strerror}.") from error
