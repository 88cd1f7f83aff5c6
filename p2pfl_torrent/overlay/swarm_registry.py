"""The swarms that a bootstrap node knows, and what their members have published about each other.

The node itself is not a member: it does not judge whether peers are alive, no peer waits for it,
and peers that have met do not need it any more.

A swarm is filed by its name and by whom it admits: the authority that its secret seeds, its list,
or its authorities. So a stranger can use the same name, and cannot occupy it.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.membership.admission import Admission
from p2pfl_torrent.core.membership.credentials import OTHER_SECRET, CredentialError, holds_secret
from p2pfl_torrent.core.membership.member_messages import (
    MAX_REFUSAL,
    Join,
    MemberRequest,
    MemberResponse,
    Mismatch,
    Refused,
    Sync,
    Welcome,
    answer_sync,
    check_room,
    replaces,
    swarm_rank,
)
from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.statements import LEFT
from p2pfl_torrent.core.peers import PeerId, Verify
from p2pfl_torrent.core.terms.admission_terms import AdmissionTerms, secret_terms
from p2pfl_torrent.core.terms.genesis import (
    Genesis,
    Terms,
    decode_genesis,
    decode_terms,
    encode_terms,
)

MAX_SWARMS = 64  # swarms that one bootstrap node knows
MAX_CREDENTIALS = 4096  # credentials kept, one per peer; each has some 200 bytes
CONTACT_TIMEOUT = 60.0
"""Seconds without contact from a member after which a swarm is considered over and its name free.
In a running swarm each member makes contact about every 25 s."""
RELAY_CONTACT_TIMEOUT = 600.0
"""Seconds without contact after which a swarm's members are strangers to the relay. It is longer,
since the members of a small swarm may choose other bootstrap nodes for minutes."""


@dataclass(slots=True)
class _Swarm:
    """One swarm, and when one of its members last made contact."""

    authority: str  # empty unless the swarm has a secret
    genesis: Genesis
    member_table: MemberTable  # what the members have published about each other
    admission: Admission
    last_contact: float


_Place = tuple[str, AdmissionTerms, str]
"""What a swarm is filed by: the authority of its secret, its admission, and its name."""


def _place(authority: str, terms: Terms) -> _Place:
    return authority, terms.admission, terms.name


class _Presented(NamedTuple):
    """A peer's credential, and the authority of the secret that it has proved to hold, if any."""

    credential: bytes = b""
    authority: str = ""


class SwarmRegistry:
    """Answers peers that look for a swarm by its name, for any number of swarms."""

    def __init__(
        self,
        verify: Verify,
        clock: Callable[[], float],
        *,
        wall_clock: Callable[[], float] = time.time,
        max_swarms: int = MAX_SWARMS,
    ) -> None:
        self._verify = verify
        self._clock = clock
        self._wall_clock = wall_clock
        self._credentials: dict[PeerId, _Presented] = {}
        self._max_swarms = max_swarms
        self._swarms: dict[_Place, _Swarm] = {}
        self._by_id: dict[tuple[str, bytes], _Swarm] = {}  # by authority and swarm id

    def swarms(self) -> dict[str, int]:
        """The number of members of each swarm, by its name, without those that have left."""
        return {
            name: sum(record.status != LEFT for record in swarm.member_table)
            for (_, _, name), swarm in self._swarms.items()
        }

    def admissions_of(self, name: str, peer: PeerId | None = None) -> list[Admission]:
        """Return who may take part in each swarm that has this name and no secret.

        Args:
            peer: only the swarms that this peer has chosen. A stranger's may list or revoke it too.
        """
        return [
            swarm.admission
            for (authority, _, each), swarm in self._swarms.items()
            if not authority and each == name
            if peer is None or peer in swarm.member_table or swarm.admission.credential(peer)
        ]

    def are_in_one_swarm(self, *peers: str) -> bool:
        """Whether there is a running swarm of which all these peers are admitted members."""
        earliest = self._clock() - RELAY_CONTACT_TIMEOUT
        return any(
            all(self._is_member(swarm, PeerId(peer)) for peer in peers)
            for swarm in self._swarms.values()
            if swarm.last_contact >= earliest
        )

    def _is_member(self, swarm: _Swarm, peer: PeerId) -> bool:
        record = swarm.member_table.get(peer)
        if record is None or record.status == LEFT:
            return False
        swarm.admission.tick(self._wall_clock())
        return swarm.admission.is_allowed(peer)

    def store_credential(self, peer: PeerId, credential: bytes, authority: str = "") -> None:
        """Store the credential that a peer presented, and the authority that it has named.

        An invitation or a list's proof is checked when the peer asks about a swarm.
        """
        is_proved = bool(authority) and holds_secret(authority, peer, credential, self._verify)
        self._credentials.pop(peer, None)
        self._credentials[peer] = _Presented(credential, authority if is_proved else "")
        if len(self._credentials) > MAX_CREDENTIALS:
            del self._credentials[next(iter(self._credentials))]

    def _authority_of(self, peer: PeerId) -> str:
        """Return the authority of the secret that a peer holds; empty if it has proved none."""
        if peer in self._credentials:
            return self._credentials[peer].authority
        # Strangers can push a member's credential out, but its swarm still has it.
        admitting = (each for each in self._swarms.values() if not each.admission.is_unknown(peer))
        return next((swarm.authority for swarm in admitting if swarm.authority), "")

    def _refusal(self, admission: Admission, peer: PeerId) -> Refused | None:
        """The reason why a peer may not ask about this swarm, or None if it may."""
        admission.tick(self._wall_clock())
        reason: str | None = None
        try:
            admission.present_credential(peer, self._credentials.get(peer, _Presented()).credential)
        except CredentialError as error:
            reason = str(error)
        admission.take_effects()  # can be ignored, since the check is repeated for each request
        if admission.is_allowed(peer):  # its member record may hold a valid credential
            return None
        return Refused((reason or admission.refusal_reason(peer) or "")[:MAX_REFUSAL])

    def answer(self, request: MemberRequest, sender: PeerId) -> MemberResponse:
        """Return the response to a request of the members protocol.

        Raises:
            RemoteProtocolError: no correct peer sends this request.
        """
        if isinstance(request, Join):
            return self._join(request, sender)
        swarm = self._by_id.get((self._authority_of(sender), request.swarm))
        if swarm is None:
            return Refused("this bootstrap node does not know this swarm")
        if not isinstance(request, Sync):
            return Refused("a bootstrap node is not a member")
        if (refusal := self._refusal(swarm.admission, sender)) is not None:
            return refusal
        swarm.member_table.merge(request.news)
        self._note_contact(swarm, sender)
        return answer_sync(swarm.member_table, request)

    def _join(self, join: Join, sender: PeerId) -> MemberResponse:
        terms = decode_terms(join.terms)
        authority = self._authority_of(sender)
        if bool(authority) != (terms.admission.policy == "secret"):
            return Refused(OTHER_SECRET)
        swarm = self._swarms.get(_place(authority, terms))
        if swarm is None or self._has_ended(swarm):
            if not join.genesis:
                return Refused("no peer has started this swarm yet")
            proposed = decode_genesis(join.genesis)
            if proposed.terms != terms:
                raise RemoteProtocolError("the proposed genesis has other terms than the request")
            admission = self._admission_for(authority, proposed)
            if (refusal := self._refusal(admission, sender)) is not None:
                return refusal
            swarm = self._start_swarm(authority, proposed, swarm)
            if swarm is None:
                return Refused("this bootstrap node cannot hold more swarms")
        elif (refusal := self._refusal(swarm.admission, sender)) is not None:
            return refusal
        if swarm.genesis.terms.is_compatible(terms):
            swarm = self._choose_swarm(join, swarm, sender)
        if swarm.genesis.terms != terms:
            return Mismatch(encode_terms(swarm.genesis.terms))
        if join.genesis == swarm.genesis.encode():
            swarm.member_table.merge(join.record)
        if (refusal := check_room(swarm.member_table, sender)) is not None:
            return refusal
        if join.record:  # else the sender may be a former member that waits for the next swarm
            self._note_contact(swarm, sender)
        return Welcome(swarm.genesis.encode(), swarm.member_table.delta_for(b""))

    def _choose_swarm(self, join: Join, swarm: _Swarm, sender: PeerId) -> _Swarm:
        """Return the known swarm, or the sender's other one if that replaces it."""
        if not join.genesis or not join.record:
            return swarm
        other = decode_genesis(join.genesis)
        if other.terms != decode_terms(join.terms):
            raise RemoteProtocolError("the proposed genesis has other terms than the request")
        if other == swarm.genesis:
            return swarm
        member_table = MemberTable(other.swarm_id, self._verify, swarm.admission.verify_member)
        member_table.merge(join.record)
        known_rank = swarm_rank(swarm.genesis, swarm.member_table)
        if replaces(other, swarm_rank(other, member_table), swarm.genesis, known_rank):
            return self._register(swarm.authority, other)
        return swarm

    def _start_swarm(self, authority: str, genesis: Genesis, old: _Swarm | None) -> _Swarm | None:
        if old is not None and old.genesis == genesis:
            old.last_contact = self._clock()
            return old
        if old is None and len(self._swarms) >= self._max_swarms:
            expired = [swarm for swarm in self._swarms.values() if self._has_ended(swarm)]
            if not expired:
                return None
            self._remove_swarm(min(expired, key=lambda swarm: swarm.last_contact))
        return self._register(authority, genesis)

    def _admission_for(self, authority: str, genesis: Genesis) -> Admission:
        """The admission check of the name's earlier swarm, with its revocations, or a new one."""
        terms = genesis.terms
        old = self._swarms.get(_place(authority, terms))
        if old is not None:
            return old.admission
        checked = secret_terms(authority) if authority else terms.admission
        return Admission(checked, terms.name, self._verify, self._wall_clock())

    def _register(self, authority: str, genesis: Genesis) -> _Swarm:
        """Register a new swarm, which replaces an old one of the same name."""
        admission = self._admission_for(authority, genesis)
        if (old := self._swarms.get(_place(authority, genesis.terms))) is not None:
            self._remove_swarm(old)
        member_table = MemberTable(genesis.swarm_id, self._verify, admission.verify_member)
        swarm = _Swarm(authority, genesis, member_table, admission, self._clock())
        self._swarms[_place(authority, genesis.terms)] = swarm
        self._by_id[authority, genesis.swarm_id] = swarm
        return swarm

    def _remove_swarm(self, swarm: _Swarm) -> None:
        del self._swarms[_place(swarm.authority, swarm.genesis.terms)]
        del self._by_id[swarm.authority, swarm.genesis.swarm_id]

    def _note_contact(self, swarm: _Swarm, sender: PeerId) -> None:
        """Record the contact if the sender is a member.

        Requests of other peers do not keep a swarm alive.
        """
        record = swarm.member_table.get(sender)
        if record is not None and record.status != LEFT:
            swarm.last_contact = self._clock()

    def _has_ended(self, swarm: _Swarm) -> bool:
        all_left = len(swarm.member_table) > 0 and all(
            record.status == LEFT for record in swarm.member_table
        )
        return all_left or self._clock() - swarm.last_contact > CONTACT_TIMEOUT
