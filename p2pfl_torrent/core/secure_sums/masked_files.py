"""The files of masked chunks: an owner writes them, and a lead removes the masks from their sum.

The functions here do the heavy work. They change no shared state, so they can run in a thread.
"""

import struct
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field

import numpy as np

from p2pfl_torrent.core.model.tensors import array_bytes
from p2pfl_torrent.core.peers import Sign
from p2pfl_torrent.core.secure_sums import masks
from p2pfl_torrent.core.secure_sums.masks import WORD, Words
from p2pfl_torrent.core.secure_sums.sum_group import MAX_SUM_MEMBERS, Members, to_bits
from p2pfl_torrent.core.secure_sums.sum_member import RoundSecrets, SumRound
from p2pfl_torrent.core.secure_sums.sum_messages import SIGNATURE_BYTES, Deal, MaskStatement

HEADER = struct.Struct(f"!Q{SIGNATURE_BYTES}s")  # the partners and the signature of a statement

File = bytes | memoryview


class Masker:
    """Masks the chunks of one update.

    Args:
        owner: this member's number.
        deals: of the members to mask with.

    Attributes:
        round: the number of the round.
        partners: those of them whose public keys are usable.
    """

    def __init__(
        self,
        round: SumRound,
        owner: int,
        secrets: RoundSecrets,
        deals: Mapping[int, Deal],
        sign: Sign,
    ) -> None:
        self.round = round.number
        self._owner = owner
        self._self_seeds = dict(enumerate(map(masks.self_seed, secrets.self_secrets)))
        self._pair_seeds: dict[int, list[bytes]] = {}
        keys = [masks.private_key(secret) for secret in secrets.key_secrets]
        contexts = [round.group.context(round.number, chunk) for chunk in range(len(keys))]
        for partner, deal in deals.items():
            with suppress(ValueError):  # a key of small order, with which the seed would be public
                self._pair_seeds[partner] = [
                    masks.pair_seed(key, dealt.public_key, context, (owner, partner))
                    for key, dealt, context in zip(keys, deal.chunks, contexts, strict=True)
                ]
        self.partners = frozenset(self._pair_seeds)
        signature = sign(round.statement_bytes(self.partners))
        self._header = HEADER.pack(to_bits(self.partners), signature)

    def mask(self, chunk: int, words: Words) -> list[File]:
        """Mask ``words`` in place, and return the parts of the chunk's file. Works once a chunk."""
        masks.apply_mask(words, self._self_seeds.pop(chunk), add=True)
        for partner, seeds in self._pair_seeds.items():
            masks.apply_mask(words, seeds[chunk], add=self._owner < partner)
        return [self._header, array_bytes(words)]


def read_statement(owner: int, file: File, num_words: int) -> MaskStatement | None:
    """Return the statement in an owner's file, unverified; None if the file is malformed."""
    if len(file) != HEADER.size + WORD.itemsize * num_words:
        return None
    partners, signature = HEADER.unpack_from(file)
    return None if partners >> MAX_SUM_MEMBERS else MaskStatement(owner, partners, signature)


@dataclass(frozen=True, slots=True)
class OpenedList:
    """All that is needed to remove the masks from the sum of a chunk.

    Attributes:
        partners: by owner on the list, the members that it masked with.
        public_keys: by owner on the list.
        secrets: the self secret of each owner on the list, and the key secret of each partner that
            is not on it.
        context: as ``SumGroup.context``.
    """

    partners: Mapping[int, Members]
    public_keys: Mapping[int, bytes]
    secrets: Mapping[int, int] = field(repr=False)
    context: bytes

    def unmasked_sum(self, files: Mapping[int, File]) -> Words:
        """Return the sum of the listed owners' words, given their files."""
        first, *others = (np.frombuffer(files[o], WORD, offset=HEADER.size) for o in self.partners)
        total: Words = first.copy()
        for words in others:
            total += words
        for member, secret in self.secrets.items():
            if member in self.partners:
                masks.apply_mask(total, masks.self_seed(secret), add=False)
            else:
                self._cancel_pair_masks(total, member, secret)
        return total

    def _cancel_pair_masks(self, total: Words, missing: int, key_secret: int) -> None:
        """Apply the pair masks that a missing member would have applied."""
        key = masks.private_key(key_secret)
        for owner, partners in self.partners.items():
            if missing in partners:
                # If the owner's key is of small order, the sum stays masked and is refused.
                with suppress(ValueError):
                    pair = missing, owner
                    seed = masks.pair_seed(key, self.public_keys[owner], self.context, pair)
                    masks.apply_mask(total, seed, add=missing < owner)
