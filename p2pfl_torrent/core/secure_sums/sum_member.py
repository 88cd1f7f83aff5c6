"""One member's secrets of one round, and the rules for what it signs and reveals.

An update is hidden by a self mask and by one pair mask for each partner. To read it, one needs the
owner's self secret, and for each partner the key secret of the owner or of that partner. So:

1. A member signs one list of owners for each chunk, and only if they all masked with each other.
2. It reveals shares only for that list, and only if ``needed`` members have signed it. Any two such
   sets of signers have an honest member in common, so a chunk has at most one list that is opened.
3. Of a listed owner it reveals the share of the self secret, of any other that of the key secret.

The pair masks between honest owners on the list are thus never revealed, nor is the self mask of an
owner that is not on it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.core.peers import Sign, Verify
from p2pfl_torrent.core.secure_sums.masks import DOMAIN, commitment, public_key, secret_bytes
from p2pfl_torrent.core.secure_sums.secret_sharing import FIELD, RandomBelow, split_secret
from p2pfl_torrent.core.secure_sums.sum_group import Members, SumGroup, from_bits, to_bits
from p2pfl_torrent.core.secure_sums.sum_messages import (
    ChunkDeal,
    Deal,
    MaskStatement,
    Proof,
    Revealed,
)


@dataclass(frozen=True, slots=True)
class SumRound:
    """One round of a group, as one member sees it.

    Attributes:
        base_hash: of the weights that the member started the round with.
    """

    group: SumGroup
    number: int
    base_hash: bytes

    def statement_bytes(self, partners: Members) -> bytes:
        """Return what an owner signs in its ``MaskStatement``."""
        context = self.group.context(self.number, 0)
        return DOMAIN + b"partners\x00" + context + self.base_hash + _bits_bytes(partners)

    def list_bytes(self, chunk: int, owners: Members) -> bytes:
        """Return what members sign of a list. It names no lead, so a successor can use it."""
        context = self.group.context(self.number, chunk)
        return DOMAIN + b"list\x00" + context + self.base_hash + _bits_bytes(owners)


def _bits_bytes(members: Members) -> bytes:
    return to_bits(members).to_bytes(8, "big")


@dataclass(frozen=True, slots=True)
class RoundSecrets:
    """A member's secrets of one round. They are never stored, and never used in another round.

    Attributes:
        key_secrets, self_secrets: by chunk.
        deals: by member, what it gets of them.
    """

    key_secrets: tuple[int, ...] = field(repr=False)
    self_secrets: tuple[int, ...] = field(repr=False)
    deals: tuple[Deal, ...] = field(repr=False)


def draw_secrets(group: SumGroup, random_below: RandomBelow) -> RoundSecrets:
    """Draw two secrets for each chunk, and split them among all members."""

    def shares(secret: int) -> list[bytes]:
        split = split_secret(secret, group.needed, len(group.members), random_below)
        return [secret_bytes(share) for share in split]

    def deal_chunk(key_secret: int, self_secret: int) -> list[ChunkDeal]:
        public = public_key(key_secret), commitment(self_secret)
        pairs = zip(shares(key_secret), shares(self_secret), strict=True)
        return [ChunkDeal(*public, *pair) for pair in pairs]

    drawn = [(random_below(FIELD), random_below(FIELD)) for _ in range(group.num_chunks)]
    key_secrets, self_secrets = zip(*drawn, strict=True)
    by_chunk = [deal_chunk(*secrets) for secrets in drawn]
    return RoundSecrets(key_secrets, self_secrets, tuple(map(Deal, zip(*by_chunk, strict=True))))


class SumMember:
    """One member in one round.

    A peer must create at most one for a round, even across restarts: a second one would not know
    which lists the first has signed.

    Attributes:
        number: this member's.
        deals: by dealer, those that this member holds, its own included.
        signed_lists: by chunk, the owners on the list that this member has signed.
    """

    def __init__(
        self, round: SumRound, number: int, secrets: RoundSecrets, sign: Sign, verify: Verify
    ) -> None:
        self.round = round
        self.number = number
        self.sign = sign
        self.deals: dict[int, Deal] = {number: secrets.deals[number]}
        self.signed_lists: dict[int, Members] = {}
        self._secrets = secrets
        self._verify = verify
        self._sessions: dict[int, bytes] = {}
        self._statements: dict[int, MaskStatement] = {}  # the last valid one of each owner
        self._has_masked = False

    @property
    def session(self) -> bytes:
        """As ``DealRequest.session``."""
        return self.deals[self.number].chunks[0].public_key

    @property
    def has_masked(self) -> bool:
        """Whether ``take_secrets`` was called."""
        return self._has_masked

    def deal_to(self, member: int, session: bytes) -> Deal | None:
        """Return a member's deal; None if another process of that member has requested it."""
        is_same_process = self._sessions.setdefault(member, session) == session
        return self._secrets.deals[member] if is_same_process else None

    def take_secrets(self) -> RoundSecrets:
        """Return the secrets to mask an update with.

        Raises:
            LocalProtocolError: they were taken before. The same masks on two updates would reveal
                their difference.
        """
        if self._has_masked:
            raise LocalProtocolError("the secrets of a round mask one update only")
        self._has_masked = True
        return self._secrets

    def is_signed_by(self, member: int, message: bytes, signature: bytes) -> bool:
        """Whether a member of the group has signed a message."""
        members = self.round.group.members
        return member < len(members) and self._verify(members[member], message, signature)

    def is_valid(self, statement: MaskStatement) -> bool:
        """Whether the owner signed a statement for this round and this member's start weights."""
        if self._statements.get(statement.owner) != statement:
            message = self.round.statement_bytes(from_bits(statement.partners))
            if not self.is_signed_by(statement.owner, message, statement.signature):
                return False
            self._statements[statement.owner] = statement
        return True

    def sign_list(self, chunk: int, owners: Members, partners: Mapping[int, Members]) -> bytes:
        """Sign a list if it hides every owner on it and is the first for its chunk; else b"".

        Args:
            partners: by owner, from statements that are valid.
        """
        group = self.round.group
        if chunk >= group.num_chunks or len(owners) < group.needed:
            return b""
        if not all(owner in partners and owners - {owner} <= partners[owner] for owner in owners):
            return b""
        if self.signed_lists.setdefault(chunk, owners) != owners:
            return b""
        return self.sign(self.round.list_bytes(chunk, owners))

    def reveal(self, proof: Proof) -> Revealed:
        """Return one share of each dealer, if enough members signed the same list as this one."""
        owners = self.signed_lists.get(proof.chunk)
        if owners is None:
            return ()
        message = self.round.list_bytes(proof.chunk, owners)
        signers = {m for m, signed in proof.signatures if self.is_signed_by(m, message, signed)}
        if len(signers) < self.round.group.needed:
            return ()
        dealt = {dealer: deal.chunks[proof.chunk] for dealer, deal in self.deals.items()}
        return tuple(
            (dealer, each.self_share if dealer in owners else each.key_share)
            for dealer, each in sorted(dealt.items())
        )
