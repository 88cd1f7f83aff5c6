"""Issues and revokes invitations with a key. Its holder need not be a peer of the swarm."""

import codecs
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import trio

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import ConfigError, P2PFLError, RemoteProtocolError, quoted
from p2pfl_torrent.core.membership.credentials import (
    DAY,
    MAX_DATE,
    VERSION,
    Invitation,
    Revocation,
    format_date,
    invitation_to_text,
    sign_invitation,
    sign_revocation,
)
from p2pfl_torrent.core.parsing.user_input import normalize_name
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.connection.dialing import DialError
from p2pfl_torrent.overlay.host import Host, open_host
from p2pfl_torrent.overlay.identity import Identity, is_peer_id, refuse_virtual_keys
from p2pfl_torrent.peer.node.adapters import CONNECT_TIMEOUT
from p2pfl_torrent.peer.node.admission_controller import send_admission_request
from p2pfl_torrent.protocols.admission_protocol import Revoked
from p2pfl_torrent.system.files import read_file


class IssuedCredential(msgspec.Struct, frozen=True, omit_defaults=True):
    """A line of ``invitations.jsonl``: an invitation, or a revocation if ``until`` is 0.

    Attributes:
        swarm: name of the swarm.
        issued: Unix time in seconds.
        until: Unix time at which the invitation ends.
    """

    swarm: str
    peer: str
    issued: int
    until: int = 0


@dataclass(frozen=True, slots=True)
class Invitee:
    """The current state of a peer's invitation.

    Attributes:
        until: Unix time at which the invitation ends; 0 if it was revoked.
        state: invited, ended or revoked.
    """

    peer: str
    until: int
    state: str


class Authority:
    """Invites peers into one swarm with the key in ``folder``, and revokes invitations.

    ``invitations.jsonl`` in the same directory records every invitation and revocation.

    Raises:
        ConfigError: there is no key, or the swarm's configuration does not list it.
        IdentityError: the key cannot be used.
    """

    def __init__(self, config: PeerConfig, folder: Path) -> None:
        if not (folder / "identity.key").exists():
            remedy = f"'p2pfl-torrent id {folder}' makes one"
            if config.security.authorities:
                remedy = "give --authority the directory of a key in security.authorities"
            raise ConfigError(f"There is no key in {folder}: {remedy}.")
        self._identity = Identity.load_or_create(folder / "identity.key")
        refuse_virtual_keys([self.peer_id], folder)
        self._swarm = config.swarm.name
        self._log_path = folder / "invitations.jsonl"
        if self.peer_id not in config.security.authorities:
            raise ConfigError(
                f"The key in {folder} is {self.peer_id}, which is not in security.authorities: add "
                "it there at every peer, or use a key that is."
            )

    @property
    def peer_id(self) -> PeerId:
        """The public key as a PeerId, as listed in ``security.authorities``."""
        return PeerId(self._identity.peer_id)

    def invite(self, peer: str, days: float) -> str:
        """Return an invitation, as text, that is valid for ``days`` from now.

        Raises:
            ConfigError: ``peer`` is not a PeerId, or the invitation cannot be recorded.
        """
        refuse_virtual_keys([peer], "The invited peer")
        issued = self._issue_time(peer)
        until = min(MAX_DATE, issued + round(days * DAY))
        statement = Invitation(VERSION, self._swarm, peer, issued, until, self.peer_id)
        self._record(IssuedCredential(self._swarm, peer, issued, until))
        return invitation_to_text(sign_invitation(statement, self._identity.sign))

    def revoke(self, peer: str) -> Revoked:
        """Revoke all invitations of a peer so far. Send the result with ``publish_revocation``.

        Raises:
            ConfigError: ``peer`` is not a PeerId, or the revocation cannot be recorded.
        """
        issued = self._issue_time(peer)
        statement = Revocation(VERSION, self._swarm, peer, issued, self.peer_id)
        wire = sign_revocation(statement, self._identity.sign).wire
        self._record(IssuedCredential(self._swarm, peer, issued))
        return Revoked(self._swarm, msgspec.msgpack.encode([wire]))

    def revoked_at(self, peer: str) -> int:
        """Return the Unix time of a peer's revocation; 0 if there is none, or it was lifted.

        Other swarms count too: each run has a name of its own, but a stolen key stays stolen.
        """
        latest = (records.get(peer) for records in (self._latest(self._swarm), self._latest(None)))
        return max((record.issued for record in latest if record and not record.until), default=0)

    def other_swarms_of(self, peer: str) -> list[str]:
        """Return the names of the other swarms for which this key's invitation admits a peer."""
        latest = {
            normalize_name(each.swarm): each for each in self._read_log() if each.peer == peer
        }
        now = time.time()
        return [name for name, each in latest.items() if name != self._swarm and each.until >= now]

    def invitees(self) -> list[Invitee]:
        """Return the latest state of every peer that was ever invited or revoked with this key."""
        now = time.time()
        return [
            Invitee(
                peer,
                record.until,
                "revoked" if not record.until else "invited" if record.until >= now else "ended",
            )
            for peer, record in self._latest(self._swarm).items()
        ]

    def _issue_time(self, peer: str) -> int:
        """Return the time for a new entry: now, or later if this peer's last entry requires it."""
        if not is_peer_id(peer):
            raise ConfigError(
                f"{quoted(peer)} is no PeerId: 'p2pfl-torrent id DIR' prints that of the peer with "
                "the state directory DIR."
            )
        before = max(
            (each.issued for each in self._read_log(self._swarm) if each.peer == peer), default=0
        )
        return max(int(time.time()), before + 1)

    def _latest(self, swarm: str | None) -> dict[str, IssuedCredential]:
        return {record.peer: record for record in self._read_log(swarm)}

    def _read_log(self, swarm: str | None = None) -> list[IssuedCredential]:
        """Return the entries of one swarm, or of all, in the order in which they were issued."""
        try:
            content = read_file(self._log_path)
            lines = content.removeprefix(codecs.BOM_UTF8)  # an editor may have added one
            records = msgspec.json.Decoder(prepared(IssuedCredential)).decode_lines(lines)
        except FileNotFoundError:
            return []
        except OSError as error:
            raise self._unusable(error) from error
        except msgspec.MsgspecError as error:
            raise ConfigError(
                f"{self._log_path} is damaged ({error}): repair or delete it."
            ) from error
        return [record for record in records if swarm in (None, normalize_name(record.swarm))]

    def _record(self, record: IssuedCredential) -> None:
        try:
            with self._log_path.open("ab") as file:
                file.write(msgspec.json.encode(record) + b"\n")
        except OSError as error:
            raise self._unusable(error) from error

    def _unusable(self, error: OSError) -> ConfigError:
        return ConfigError(
            f"{self._log_path}, which records all invitations, cannot be used ({error.strerror}): "
            "see that its disk has free space and that this user may write there."
        )


def describe_lifting(name: str, revoked_at: int) -> str:
    """Return the note for a command that has admitted a revoked key again."""
    return f"Note: this lifts the revocation of {name} from {format_date(revoked_at)}."


class RevocationNotSentError(P2PFLError):
    """No peer has received the revocation. The message says why and what to do."""


def publish_revocation(revocation: Revoked, peers: Sequence[tuple[PeerId, str]]) -> list[str]:
    """Send a revocation to peers of the swarm, which pass it on; return the addresses reached.

    Args:
        peers: peers with their addresses, as returned by ``parse_bootstrap``.

    Raises:
        RevocationNotSentError: none could be reached, or none knows the swarm.
    """
    answers: dict[str, str] = trio.run(_send_to_all, revocation, peers)
    accepted = [address for address, failure in answers.items() if not failure]
    if not accepted:
        raise RevocationNotSentError(_not_sent_message(answers))
    return accepted


def _not_sent_message(answers: Mapping[str, str]) -> str:
    reasons = "; ".join(f"{address}: {failure}" for address, failure in answers.items())
    return (
        f"The revocation is kept, but reached nobody ({reasons}), so the revoked peer can still "
        "take part: repeat the command with --bootstrap and the address of a running peer."
    )


async def _send_to_all(revocation: Revoked, peers: Sequence[tuple[PeerId, str]]) -> dict[str, str]:
    answers: dict[str, str] = {}
    # With a temporary identity: the authority's own might be a member's, which would seem online.
    async with open_host(Identity.ephemeral(), []) as host, trio.open_nursery() as nursery:
        for peer, address in peers:
            nursery.start_soon(_send, host, peer, address, revocation, answers)
    return answers


async def _send(
    host: Host, peer: PeerId, address: str, revocation: Revoked, answers: dict[str, str]
) -> None:
    try:
        await host.connect(peer, [address], CONNECT_TIMEOUT)
        answer = await send_admission_request(host, peer, revocation)
    except (DialError, EdgeClosedError, RemoteProtocolError) as error:
        answers[address] = str(error)
    else:
        answers[address] = "" if isinstance(answer, Revoked) else "it does not know this swarm"
