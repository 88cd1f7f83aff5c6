"""A lead's part: it lists the owners of its chunks, and collects signatures and then shares."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.secure_sums.masked_files import OpenedList
from p2pfl_torrent.core.secure_sums.masks import commitment, public_key
from p2pfl_torrent.core.secure_sums.secret_sharing import SecretFinder
from p2pfl_torrent.core.secure_sums.sum_group import Members, from_bits, mutual_members, to_bits
from p2pfl_torrent.core.secure_sums.sum_member import SumMember
from p2pfl_torrent.core.secure_sums.sum_messages import (
    MAX_LISTS,
    MaskStatement,
    OpenRequest,
    OwnerList,
    Proof,
    Shares,
    Signatures,
    SignRequest,
)


@dataclass(slots=True)
class _Chunk:
    """The progress of one chunk.

    Attributes:
        partners: by owner on the list.
        signatures: the valid ones, by signer.
        shares: by the member that revealed them, and by dealer.
        refusers: members that refused to sign, or whose signature is invalid.
    """

    index: int
    partners: dict[int, Members]
    signatures: dict[int, bytes] = field(default_factory=dict)
    shares: dict[int, dict[int, int]] = field(default_factory=dict)
    refusers: set[int] = field(default_factory=set)
    opened: OpenedList | None = None

    @property
    def owners(self) -> Members:
        return frozenset(self.partners)


class Opening:
    """Opens the sums of the chunks that a member leads in one round."""

    def __init__(self, member: SumMember) -> None:
        self._member = member
        self._needed = member.round.group.needed
        self._chunks: dict[int, _Chunk] = {}
        self._statements: dict[int, MaskStatement] = {}  # the first valid one of each owner
        self._finder = SecretFinder(self._needed)

    def propose(self, chunk: int, statements: Iterable[MaskStatement]) -> None:
        """Choose the list of a chunk, given the statements in the files that have arrived.

        If this member has signed an earlier lead's list, only that one can be used.
        """
        if chunk in self._chunks:
            return
        partners = {s.owner: from_bits(s.partners) for s in statements if self._accept(s)}
        owners = self._member.signed_lists.get(chunk) or mutual_members(partners, self._needed)
        if owners and owners <= partners.keys():
            self._chunks[chunk] = _Chunk(
                chunk, {owner: partners[owner] for owner in sorted(owners)}
            )

    def _accept(self, statement: MaskStatement) -> bool:
        """Whether a statement is valid, and the deals to remove its owner's masks are here."""
        dealers = from_bits(statement.partners) | {statement.owner}
        if not dealers <= self._member.deals.keys() or not self._member.is_valid(statement):
            return False
        return self._statements.setdefault(statement.owner, statement) == statement

    def next_request(self, other: int) -> SignRequest | OpenRequest | None:
        """Return what to request from a member now, if anything.

        Every member is shown every list, even one that is open already, so that it can report who
        is missing from it.
        """
        round = self._member.round.number
        chunks = [chunk for chunk in self._chunks.values() if other not in chunk.refusers]
        if unsigned := [chunk for chunk in chunks if other not in chunk.signatures]:
            lists = tuple(OwnerList(c.index, to_bits(c.owners)) for c in unsigned[:MAX_LISTS])
            return SignRequest(round, tuple(self._statements.values()), lists)
        proofs = [
            Proof(chunk.index, tuple(chunk.signatures.items())[: self._needed])
            for chunk in chunks
            if len(chunk.signatures) >= self._needed
            if chunk.opened is None and other not in chunk.shares
        ]
        return OpenRequest(round, tuple(proofs[:MAX_LISTS])) if proofs else None

    def receive_signatures(self, signer: int, request: SignRequest, response: Signatures) -> None:
        """Record a member's signatures; RemoteProtocolError if their number is wrong."""
        if len(response.signatures) != len(request.lists):
            raise RemoteProtocolError("a wrong number of signatures of lists")
        for listed, signature in zip(request.lists, response.signatures, strict=True):
            chunk = self._chunks[listed.chunk]
            message = self._member.round.list_bytes(chunk.index, chunk.owners)
            if self._member.is_signed_by(signer, message, signature):
                chunk.signatures[signer] = signature
            else:
                chunk.refusers.add(signer)

    def receive_shares(self, holder: int, request: OpenRequest, response: Shares) -> None:
        """Record a member's shares; RemoteProtocolError if their number is wrong."""
        if len(response.shares) != len(request.proofs):
            raise RemoteProtocolError("a wrong number of shares of lists")
        for proof, shares in zip(request.proofs, response.shares, strict=True):
            chunk = self._chunks[proof.chunk]
            chunk.shares[holder] = {dealer: int.from_bytes(s, "big") for dealer, s in shares}
            if chunk.opened is None and len(chunk.shares) >= self._needed:
                chunk.opened = self._open(chunk)

    def _open(self, chunk: _Chunk) -> OpenedList | None:
        """Recover the secrets of a chunk; None if the shares so far are not enough."""
        member, secrets = self._member, {}
        for dealer in sorted(chunk.owners.union(*chunk.partners.values())):
            shares = {m: held[dealer] for m, held in chunk.shares.items() if dealer in held}
            secret = self._finder.find(shares, partial(self._is_secret_of, chunk, dealer))
            if secret is None:
                return None
            secrets[dealer] = secret
        keys = {owner: member.deals[owner].chunks[chunk.index].public_key for owner in chunk.owners}
        context = member.round.group.context(member.round.number, chunk.index)
        return OpenedList(chunk.partners, keys, secrets, context)

    def _is_secret_of(self, chunk: _Chunk, dealer: int, secret: int) -> bool:
        dealt = self._member.deals[dealer].chunks[chunk.index]
        if dealer in chunk.partners:
            return commitment(secret) == dealt.commitment
        return public_key(secret) == dealt.public_key

    def is_finished(self, index: int, present: Members) -> bool:
        """Whether a chunk is open, or cannot be opened with the members that are present."""
        chunk = self._chunks.get(index)
        if chunk is None or chunk.opened is not None:
            return True
        awaited = present - chunk.refusers - chunk.shares.keys()
        return not awaited or len(awaited) + len(chunk.shares) < self._needed

    def opened(self, chunk: int) -> OpenedList | None:
        """Return what removes the masks from a chunk's sum; None if it is not open."""
        return self._chunks[chunk].opened if chunk in self._chunks else None
