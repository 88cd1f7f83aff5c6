"""One peer's part in the secure sums of a run, without I/O.

A driver has one request at a time under way to each live member, this peer included. It gets the
request from ``next_request``, and passes the response to ``receive``. If it gets the same request
again, it pauses before it repeats it.
"""

from collections.abc import Callable, Collection, Iterable
from functools import partial

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId, Sign, Verify
from p2pfl_torrent.core.secure_sums.masked_files import Masker
from p2pfl_torrent.core.secure_sums.opening import Opening
from p2pfl_torrent.core.secure_sums.pairing import Pairing
from p2pfl_torrent.core.secure_sums.sum_group import (
    Members,
    SumGroup,
    from_bits,
)
from p2pfl_torrent.core.secure_sums.sum_member import RoundSecrets, SumMember, SumRound
from p2pfl_torrent.core.secure_sums.sum_messages import (
    Deal,
    DealRequest,
    OpenRequest,
    Ready,
    Shares,
    Signatures,
    SignRequest,
    SumRequest,
    SumResponse,
    Unavailable,
)

FIRST_PAUSE, MAX_PAUSE = 0.05, 1.0  # seconds before a request is repeated; the pause doubles


class RoundSums:
    """A peer as owner, member and lead in one round for which it has secrets.

    Args:
        live: returns the live members of the swarm.
    """

    def __init__(self, member: SumMember, live: Callable[[], Collection[PeerId]]) -> None:
        self.member = member
        self.pairing = Pairing(member)
        self.opening = Opening(member)
        self._group = member.round.group
        self._live = live
        self._unavailable: set[int] = set()

    @property
    def present(self) -> Members:
        """The live members that take part in this round, as far as this one knows."""
        return self._group.numbers(self._live()) - self._unavailable | {self.member.number}

    def can_mask(self) -> bool:
        """Whether there are enough partners, and no update was masked before."""
        return bool(self.pairing.partners(self.present)) and not self.member.has_masked

    def awaits_needed_partner(self) -> bool:
        """Whether there are too few partners to mask with, but enough members that may deal."""
        present = self.present
        may_be_enough = len(present) >= self._group.needed and not self.member.has_masked
        return may_be_enough and not self.pairing.partners(present)

    def start_masking(self) -> Callable[[], Masker]:
        """Fix the partners, and return a function that makes the masker, which takes a while."""
        member, partners = self.member, self.pairing.partners(self.present)
        deals = {partner: member.deals[partner] for partner in sorted(partners)}
        secrets = member.take_secrets()
        return partial(Masker, member.round, member.number, secrets, deals, member.sign)

    def is_opened(self, chunks: Iterable[int]) -> bool:
        """Whether each of these chunks is open, or cannot be opened."""
        present = self.present
        return all(self.opening.is_finished(chunk, present) for chunk in chunks)

    def missing_owners(self) -> tuple[PeerId, ...]:
        """Return the members that are missing from any list that this one has signed.

        This member is among them if it has an update and signed no list for some chunk, because
        the others may have opened that chunk without it.
        """
        group, member = self._group, self.member
        everybody, lists = set(range(len(group.members))), member.signed_lists.values()
        missing = {number for owners in lists for number in everybody - owners}
        if member.has_masked and len(lists) < group.num_chunks and group.needed < len(everybody):
            missing.add(member.number)
        return tuple(group.members[number] for number in sorted(missing))

    def next_request(self, other: int) -> SumRequest | None:
        """Return what to request from a member now, if anything."""
        present = self.present
        if other not in present:
            return None
        request = self.opening.next_request(other)
        if request is not None or other == self.member.number:
            return request
        return self.pairing.next_request(other, present)

    def receive(self, other: int, request: SumRequest, response: SumResponse) -> None:
        """Handle a member's response; RemoteProtocolError if it does not fit the request."""
        if isinstance(response, Unavailable):
            if response.is_final:
                self._unavailable.add(other)
        elif isinstance(request, DealRequest) and isinstance(response, Deal):
            self.pairing.receive_deal(other, response)
        elif isinstance(request, Ready) and isinstance(response, Ready):
            self.pairing.record_ready(other, theirs=response, ours=request)
        elif isinstance(request, SignRequest) and isinstance(response, Signatures):
            self.opening.receive_signatures(other, request, response)
        elif isinstance(request, OpenRequest) and isinstance(response, Shares):
            self.opening.receive_shares(other, request, response)
        else:
            raise RemoteProtocolError(f"{type(response).__name__} for {type(request).__name__}")

    def answer(self, other: int, request: SumRequest) -> SumResponse:
        """Answer a member's request of this round."""
        member = self.member
        if isinstance(request, DealRequest):
            return member.deal_to(other, request.session) or Unavailable(is_final=True)
        if isinstance(request, Ready):
            response = self.pairing.ready()
            self.pairing.record_ready(other, theirs=request, ours=response)
            return response
        if isinstance(request, OpenRequest):
            return Shares(tuple(map(member.reveal, request.proofs)))
        valid = filter(member.is_valid, request.statements)
        partners = {statement.owner: from_bits(statement.partners) for statement in valid}
        return Signatures(
            tuple(member.sign_list(x.chunk, from_bits(x.owners), partners) for x in request.lists)
        )


class SumMachine:
    """Takes a peer from round to round, and decides when it draws secrets.

    Secrets are drawn when the first member has finished training, not when the round begins. So a
    peer that restarts before that can still take part in the round.

    Args:
        live: returns the live members of the swarm.
        last_dealt: the last round for which this peer had secrets, from its disk; 0 if none.

    Attributes:
        current: None while this peer has no secrets for its round.
        missing_before: ``RoundSums.missing_owners`` of the round before.
    """

    def __init__(
        self,
        group: SumGroup,
        local: PeerId,
        sign: Sign,
        verify: Verify,
        live: Callable[[], Collection[PeerId]],
        last_dealt: int,
    ) -> None:
        self.group = group
        self.number = group.members.index(local)
        self.current: RoundSums | None = None
        self.missing_before: tuple[PeerId, ...] = ()
        self._sign = sign
        self._verify = verify
        self._live = live
        self.last_dealt = last_dealt
        self._round = 0
        self._undealt: SumRound | None = None  # the current round, if secrets may be drawn for it
        self._is_wanted = False

    def begin_round(self, number: int, base_hash: bytes) -> None:
        """Begin a round, and forget the secrets of the one before."""
        self.missing_before = () if self.current is None else self.current.missing_owners()
        self._round, self._is_wanted, self.current = number, False, None
        is_new = number > self.last_dealt
        self._undealt = SumRound(self.group, number, base_hash) if is_new else None

    def finish_training(self) -> None:
        """Note that this peer has an update to mask."""
        self._is_wanted = True

    def round_to_deal(self) -> int | None:
        """Return the round for which secrets are needed now.

        The driver must write it to the disk before it calls ``start_round``.
        """
        return self._undealt.number if self._undealt and self._is_wanted else None

    def start_round(self, number: int, secrets: RoundSecrets) -> None:
        """Take part in a round with new secrets, unless it is over by now."""
        round, self.last_dealt = self._undealt, max(number, self.last_dealt)
        if round is not None and round.number == number:
            member = SumMember(round, self.number, secrets, self._sign, self._verify)
            self.current, self._undealt = RoundSums(member, self._live), None

    def sums_of(self, round: int) -> RoundSums | None:
        """Return ``current`` if it belongs to this round."""
        return self.current if round == self._round else None

    def is_paired(self) -> bool:
        """Whether waiting would bring no more partners to mask with."""
        if self.current is None:
            return self._undealt is None
        return self.current.pairing.is_complete(self.current.present)

    def next_request(self, other: int) -> SumRequest | None:
        """As ``RoundSums.next_request``."""
        return None if self.current is None else self.current.next_request(other)

    def receive(self, other: int, request: SumRequest, response: SumResponse) -> None:
        """As ``RoundSums.receive``. Responses of earlier rounds are ignored."""
        if (sums := self.sums_of(request.round)) is not None:
            sums.receive(other, request, response)

    def answer(self, other: int, request: SumRequest) -> SumResponse:
        """Answer a member's request."""
        if (sums := self.sums_of(request.round)) is not None:
            return sums.answer(other, request)
        if request.round == self._round and self._undealt is not None:
            self._is_wanted = True
            return Unavailable(is_final=False)
        return Unavailable(is_final=request.round <= max(self._round, self.last_dealt))
