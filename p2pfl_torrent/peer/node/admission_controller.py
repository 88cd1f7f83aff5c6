"""Controls which peers may take part in a closed swarm, by secret, list or invitation.

A peer that is not admitted can use the admission protocol only. In an open swarm, no admission
streams are opened.
"""

import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import trio

from p2pfl_torrent.config import PeerConfig, read_text
from p2pfl_torrent.config.swarm_terms import admission_terms
from p2pfl_torrent.core.errors import (
    ConfigError,
    DiskFullError,
    RemoteProtocolError,
    shorten,
)
from p2pfl_torrent.core.membership.admission import (
    NO_REVOCATIONS,
    AccessGranted,
    AccessRevoked,
    Admission,
)
from p2pfl_torrent.core.membership.credentials import (
    OTHER_SECRET,
    TEXT_PREFIX,
    CredentialError,
    invitation_from_text,
    prove_listed,
    prove_secret,
)
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.admission_terms import secret_terms
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.drivers.interfaces import EdgeClosedError, NotAdmittedError
from p2pfl_torrent.overlay.host import Host, StreamHandler
from p2pfl_torrent.overlay.identity import is_refused, refuse_virtual_keys, verify
from p2pfl_torrent.overlay.pubsub.gossip import Gossip
from p2pfl_torrent.overlay.stream import Stream
from p2pfl_torrent.peer.node.adapters import STREAM_TIMEOUT, StreamAdapter
from p2pfl_torrent.peer.node.invitation_warnings import InvitationWarnings
from p2pfl_torrent.peer.node.refusals import other_swarm_reason
from p2pfl_torrent.peer.node.site_secret import SwarmSecret
from p2pfl_torrent.protocols.admission_protocol import (
    MAX_REASON,
    PROTOCOL_ID,
    UNNAMED,
    AdmissionHandler,
    AdmissionRequest,
    AdmissionResponse,
    Admitted,
    NotAdmitted,
    Present,
    Revoked,
    request_admission,
    serve_admission,
)
from p2pfl_torrent.protocols.member_protocol import PROTOCOL_ID as MEMBERS
from p2pfl_torrent.store import replace_file
from p2pfl_torrent.system.files import read_file

TICK = 1.0  # seconds between two checks for invitations that have ended
RENEWAL_SECONDS = 60.0  # seconds between two checks of the file with this peer's invitation
STRANGER_SECONDS = 30.0  # seconds within which a connected peer must be admitted
MAX_INVITATION_FILE = 16384  # bytes; an invitation has some 400, and white space is ignored


class AdmissionListener(Protocol):
    """Is notified when a peer is admitted or loses its admission."""

    def admission_changed(self, peer: PeerId, refusal: str | None) -> None:
        """Handle that a peer was admitted, or no longer is, for the reason ``refusal``."""
        ...


class AdmissionController:
    """Decides which peers may open streams to this host; an `AccessPolicy` of the overlay.

    Args:
        local: this peer.
        bootstrap_nodes: those of the configuration. The members protocol is used with them even if
            they are not admitted: whoever configured them trusts them with the members' addresses.
        state_dir: where revocations are stored, so that they survive a restart.
        relay_nodes: those of the configuration. They may stay connected without being admitted.
        secret: needed if the configuration admits by a secret.

    Attributes:
        on_refusal: called with each peer that is not admitted, and the reason.
        on_warning: called when an invitation ends soon, this peer's or another's.

    Raises:
        CredentialError: this peer itself is not admitted.
        ConfigError: its invitation cannot be read, or a setting lists a key of virtual fleets.
    """

    def __init__(
        self,
        config: PeerConfig,
        local: PeerId,
        bootstrap_nodes: Collection[PeerId],
        state_dir: Path,
        relay_nodes: Collection[PeerId] = (),
        secret: SwarmSecret | None = None,
    ) -> None:
        refuse_virtual_keys(config.swarm.sites.values(), "swarm.sites")
        refuse_virtual_keys(config.security.allow, "security.allow")
        refuse_virtual_keys(config.security.authorities, "security.authorities")
        refuse_virtual_keys(config.topology.members, "topology.members")
        refuse_virtual_keys(bootstrap_nodes, "network.bootstrap")
        refuse_virtual_keys(relay_nodes, "network.relay_nodes")
        self._secret = secret
        if secret is None:
            self.machine = Admission(
                admission_terms(config), config.swarm.name, verify, time.time()
            )
        else:
            terms = secret_terms(secret.authority.peer_id)
            self.machine = Admission(terms, UNNAMED, verify, time.time())
        self.on_refusal: Callable[[PeerId, str], None] = lambda peer, reason: None
        self.on_warning: Callable[[WarningIssued], None] = lambda warning: None
        self.local = local
        self._warnings = InvitationWarnings(local)
        self._bootstrap_nodes = frozenset(bootstrap_nodes)
        self._relay_nodes = frozenset(relay_nodes)
        self._path = state_dir / "revocations.msgpack"
        self._answered: set[PeerId] = set()  # peers that were sent this peer's credential
        self._exchanged_with: set[PeerId] = set()  # peers that are known to have accepted it
        self._unadmitted_since: dict[PeerId, float] = {}  # only connected peers
        self._wake = trio.Event()
        self._is_saved = True  # whether all known revocations are on the disk
        self._config = config
        if secret is not None:
            self.machine.present_credential(local, prove_secret(local, secret.authority.sign))
        elif not self.machine.is_open:
            self._load_own_credential(config)

    def _load_own_credential(self, config: PeerConfig) -> None:
        if not config.storage.state_dir:
            raise ConfigError(
                "state_dir is empty, so this peer gets a new PeerId at each start, which "
                "the swarm cannot admit: give the site's own file after the swarm's, or set it to "
                "a directory that keeps the peer's key."
            )
        if self._path.exists():
            try:
                self.machine.receive_revocations(read_file(self._path))
            except OSError, RemoteProtocolError:
                pass  # damaged, or of other authorities: the next member sends them again
        self.machine.present_credential(self.local, load_credential(config, self.local))
        refusal = self.machine.refusal_reason(self.local)
        if refusal is not None:
            raise CredentialError(refusal)

    @property
    def invited_until(self) -> int:
        """The Unix time at which this peer's invitation ends; 0 if its admission has no end."""
        return self.machine.invitation_ends().get(self.local, 0)

    def attach(self, host: Host, gossip: Gossip) -> None:
        """Start to answer admission requests on this host."""
        self._host = host
        self._gossip = gossip
        host.on_disconnect(self._forget_exchange)
        host.set_handler(PROTOCOL_ID, admission_handler(host, self), public=True)

    def _forget_exchange(self, peer_id: str) -> None:
        self._answered.discard(PeerId(peer_id))
        self._exchanged_with.discard(PeerId(peer_id))

    # --- AccessPolicy --------------------------------------------------------------------------

    def is_allowed(self, peer_id: str) -> bool:
        """Whether a peer may open streams to this one."""
        return not is_refused(peer_id) and self.machine.is_allowed(PeerId(peer_id))

    async def authorize(self, peer_id: str, protocol: str) -> None:
        """Exchange credentials with a peer, once for each connection.

        Raises:
            NotAdmittedError: one of the two peers is not admitted.
            EdgeClosedError, RemoteProtocolError: the other peer does not answer, or answers
                wrongly.
        """
        if self.machine.is_open:
            return
        peer = PeerId(peer_id)
        if peer not in self._exchanged_with:
            await self._exchange_credentials(peer)
        if not self.is_allowed(peer) and not (
            protocol == MEMBERS and self._is_bootstrap_node(peer)
        ):
            await self._host.disconnect(peer)
            swarm = self._config.swarm.name
            raise NotAdmittedError(
                f"{peer} has presented no valid credential for the swarm {swarm!r}"
            )

    def stream_accepted(self, peer_id: str, protocol: str) -> None:
        """Take a peer's stream as proof that it has accepted the credential in our response.

        The members protocol proves nothing: a peer uses it with a bootstrap node that it does not
        admit.
        """
        if protocol != MEMBERS and peer_id in self._answered:
            self._exchanged_with.add(PeerId(peer_id))

    def _is_bootstrap_node(self, peer: PeerId) -> bool:
        """Whether this is a configured bootstrap node that has never been admitted or revoked."""
        return peer in self._bootstrap_nodes and self.machine.is_unknown(peer)

    async def _exchange_credentials(self, peer: PeerId) -> None:
        authority = "" if self._secret is None else self._secret.authority.peer_id
        credential = self.machine.credential(self.local)
        request = Present(self.machine.swarm, credential, authority=authority)
        answer = await send_admission_request(self._host, peer, request)
        if isinstance(answer, NotAdmitted):
            if answer.proof:
                self.machine.receive_revocations(answer.proof)
                self._wake.set()
            raise NotAdmittedError(answer.reason)
        if not isinstance(answer, Admitted):
            raise RemoteProtocolError(f"{type(answer).__name__} as answer to a Present", peer)
        try:
            self.machine.present_credential(peer, answer.credential)
        except CredentialError:
            if not self._is_bootstrap_node(peer):
                return  # ``authorize`` rejects the peer
        self._wake.set()
        # A peer that does not know the swarm yet takes no revocations: send them again next time.
        if answer.digest == self.machine.digest() or await self._sync_revocations(peer):
            self._exchanged_with.add(peer)

    async def _sync_revocations(self, peer: PeerId) -> bool:
        """Exchange missing revocations with a peer; False if it does not know the swarm."""
        ours = Revoked(self.machine.swarm, self.machine.revocations())
        answer = await send_admission_request(self._host, peer, ours)
        if not isinstance(answer, Revoked):
            return False
        self.machine.receive_revocations(answer.revocations)
        self._wake.set()
        return True

    def report_refusal(self, peer: PeerId, reason: str) -> None:
        """As ``AdmissionHandler.report_refusal``."""
        self.on_refusal(peer, reason)

    def answer(self, request: AdmissionRequest, peer: PeerId) -> AdmissionResponse:
        """Answer an admission request."""
        has_secret = isinstance(request, Present) and bool(request.authority)
        if has_secret != (self._secret is not None):
            return self._refuse_other_policy(peer)
        if not has_secret and request.swarm != self.machine.swarm:
            ours = self.machine.swarm
            self.on_refusal(peer, other_swarm_reason(ours, request.swarm))
            reason = f"This peer is not in the swarm {request.swarm!r}."
            if peer in (*self._config.swarm.sites.values(), *self._config.security.allow):
                reason = (  # strangers do not get the name
                    f"It runs the swarm {ours!r}, not {request.swarm!r}: both sites need the file "
                    "of the same run."
                )
            return NotAdmitted(reason, b"")
        if isinstance(request, Present):
            try:
                self.machine.present_credential(peer, request.credential)
            except CredentialError as error:
                if not self.is_allowed(peer):  # else an earlier credential still admits it
                    self.on_refusal(peer, str(error))
                    return NotAdmitted(str(error)[:MAX_REASON], b"")
        self._wake.set()
        if isinstance(request, Revoked):
            return exchange_revocations(self.machine, request, peer)
        refusal = self.machine.refusal_reason(peer)
        if refusal is not None:
            self.on_refusal(peer, refusal)
            return NotAdmitted(refusal[:MAX_REASON], self.machine.revocation_of(peer))
        self._answered.add(peer)
        return Admitted(self.machine.credential(self.local), self.machine.digest())

    def _refuse_other_policy(self, peer: PeerId) -> NotAdmitted:
        """Refuse a peer that has a secret although this swarm has none, or the reverse."""
        policy = self.machine.terms.policy
        if policy == "secret":
            self.on_refusal(peer, OTHER_SECRET)
            return NotAdmitted(OTHER_SECRET, b"")
        self.on_refusal(peer, f"security.admission is {policy} here and secret there.")
        reason = f"Its swarm has security.admission: {policy}, and no secret: use the swarm's file."
        return NotAdmitted(reason, b"")

    # --- the background task -------------------------------------------------------------------

    async def run(self, listener: AdmissionListener) -> None:
        """Disconnect peers whose admission ends, until cancelled.

        Raises:
            CredentialError: this peer's own admission has ended.
        """
        if self.machine.is_open:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_checking, nursery)
            read_at = trio.current_time()
            self._warn_of_ends()
            while True:
                self.machine.tick(time.time())
                is_due = trio.current_time() >= read_at + RENEWAL_SECONDS
                if is_due or not self.is_allowed(self.local):  # a new invitation may be there
                    read_at = trio.current_time()
                    if self._reload_own_credential():
                        listener.admission_changed(self.local, None)
                        for peer in self._host.connected_peers():
                            nursery.start_soon(self._present_again, PeerId(peer))
                    self._warn_of_ends()
                self._take_effects(nursery, listener)
                self._save_revocations()
                await self._wake.wait()
                self._wake = trio.Event()

    async def _keep_checking(self, nursery: trio.Nursery) -> None:
        """Disconnect strangers, and let ``run`` look for invitations that have ended."""
        while True:
            for stranger in self._unadmitted_too_long(trio.current_time()):
                nursery.start_soon(self._host.disconnect, stranger)
            if self._unadmitted_since:
                self._host.checks.alert()
            await self._host.checks.next_check(TICK)
            self._wake.set()

    def _warn_of_ends(self) -> None:
        for warning in self._warnings.take_due(self.machine.invitation_ends(), time.time()):
            self.on_warning(warning)

    def _reload_own_credential(self) -> bool:
        """Read this peer's invitation again; return whether it is a new one."""
        if self._secret is not None:
            return False
        before = self.machine.credential(self.local)
        try:
            self.machine.present_credential(self.local, load_credential(self._config, self.local))
        except ConfigError, CredentialError:
            return False  # keep the old one; when it ends, the user gets an error
        return self.machine.credential(self.local) != before

    async def _present_again(self, peer: PeerId) -> None:
        try:
            await self._exchange_credentials(peer)
        except EdgeClosedError, RemoteProtocolError:
            pass  # it receives the new one with the next connection, or in the member's record

    def _unadmitted_too_long(self, now: float) -> list[PeerId]:
        """Peers that have been connected for ``STRANGER_SECONDS`` without being admitted."""
        connected = map(PeerId, self._host.connected_peers())
        strangers = [peer for peer in connected if not self.is_allowed(peer)]
        needed = self._bootstrap_nodes | self._relay_nodes | self._host.relays_in_use()
        self._unadmitted_since = {
            peer: self._unadmitted_since.get(peer, now) for peer in strangers if peer not in needed
        }
        return [
            peer
            for peer, since in self._unadmitted_since.items()
            if now >= since + STRANGER_SECONDS
        ]

    def _take_effects(self, nursery: trio.Nursery, listener: AdmissionListener) -> None:
        for effect in self.machine.take_effects():
            if isinstance(effect, AccessGranted):
                if effect.peer == self.local:
                    continue
                if self._host.path_to(effect.peer) is not None:
                    self._gossip.connect_peer(effect.peer)
                listener.admission_changed(effect.peer, None)
            elif isinstance(effect, AccessRevoked):
                if effect.peer == self.local:
                    if self.is_allowed(self.local):  # by a new invitation that was ready
                        continue
                    raise CredentialError(effect.reason)
                nursery.start_soon(self._host.disconnect, effect.peer)
                listener.admission_changed(effect.peer, effect.reason)
            else:
                self._is_saved = False
                self._save_revocations()
                revocations = Revoked(self.machine.swarm, effect.revocations)
                for peer in map(PeerId, self._host.connected_peers()):
                    # Not to unknown peers. A revoked peer is known, so it learns why it is
                    # disconnected.
                    if peer in self._bootstrap_nodes or not self.machine.is_unknown(peer):
                        nursery.start_soon(self._send_revocations, peer, revocations)

    def _save_revocations(self) -> None:
        """Write the revocations to the disk. If it is full, the next call tries again."""
        if not self._is_saved:
            with suppress(DiskFullError):
                replace_file(self._path, [self.machine.revocations()])
                self._is_saved = True

    async def _send_revocations(self, peer: PeerId, revocations: Revoked) -> None:
        """Send revocations to a peer. If that fails, disconnect: it gets them on reconnecting."""
        try:
            await send_admission_request(self._host, peer, revocations)
        except EdgeClosedError, RemoteProtocolError:
            await self._host.disconnect(peer)


def admission_handler(host: Host, handler: AdmissionHandler) -> StreamHandler:
    """Return a handler of the admission protocol. It disconnects peers that break the protocol."""

    async def serve(stream: Stream) -> None:
        try:
            await serve_admission(StreamAdapter(stream), handler)
        except EdgeClosedError:
            pass  # the peer has disconnected
        except RemoteProtocolError:
            await host.disconnect(stream.remote)

    return serve


def exchange_revocations(machine: Admission, message: Revoked, peer: PeerId) -> Revoked:
    """Apply revocations from any peer, and return to admitted peers those that they lack.

    Any peer may send them, because each is signed by an authority.

    Raises:
        RemoteProtocolError: one is not signed by an authority.
    """
    machine.receive_revocations(message.revocations)
    missing = (
        machine.revocations(message.revocations) if machine.is_allowed(peer) else NO_REVOCATIONS
    )
    return Revoked(machine.swarm, missing)


async def send_admission_request(
    host: Host, peer: PeerId, request: AdmissionRequest
) -> AdmissionResponse:
    """Send an admission request to a connected peer, on its own stream, and return the answer.

    Raises:
        EdgeClosedError: the peer has disconnected, or does not answer.
        RemoteProtocolError: the answer is malformed.
    """
    stream = StreamAdapter(await host.open_stream(peer, PROTOCOL_ID, STREAM_TIMEOUT))
    try:
        return await request_admission(stream, request)
    finally:
        await stream.reset()


async def ask_refusal_reason(host: Host, peer: PeerId, swarm: str) -> str | None:
    """Ask a peer why it offers no members protocol: a closed swarm, or another wire revision.

    Returns:
        The reason; None if the peer gives none.
    """
    if peer not in host.connected_peers():
        return None
    try:
        answer = await send_admission_request(host, peer, Present(swarm, b""))
    except EdgeClosedError, RemoteProtocolError:
        return None
    return answer.reason if isinstance(answer, NotAdmitted) else None


def load_credential(config: PeerConfig, peer: PeerId) -> bytes:
    """Load the credential that the configuration gives a peer; empty if it has or needs none.

    Raises:
        CredentialError: the credential is invalid, or the peer is not on the allowlist.
        ConfigError: a file cannot be read.
    """
    security = config.security
    if peer in security.authorities:
        return b""
    if security.admission == "allowlist":
        return prove_listed(security.allow, peer)
    invitation = security.invitation
    if not invitation or invitation.startswith(TEXT_PREFIX):
        return invitation_from_text(invitation) if invitation else b""
    try:
        return invitation_from_text(read_text(Path(invitation), MAX_INVITATION_FILE))
    except OSError as error:
        raise ConfigError(
            f"security.invitation: {shorten(invitation)} cannot be read ({error.strerror}): give "
            "the invitation itself, or the file that holds it."
        ) from error
