"""Hides each owner's values in a sum, with the masks and the thresholds of secure sums.

A lead names a *list*: the owners with their keys. Each owner adds a pair mask for each other owner,
and a self mask whose secret it splits among all of them. Every mask depends on the whole list.

1. Pair masks are never revealed. They cancel only in the sum of all owners' values for one list.
2. A member helps to remove self masks for one set of owners only, and records that on its disk
   first. ``needed`` members must help, and any two such groups have an honest member in common.

So a lead may try list after list, as members die and return, and still learns only one sum. The
rounds cannot take a restarted member back, because they reveal the pair masks of missing owners.
"""

import hashlib
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec
import numpy as np

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.peers import PeerId, Sign, Verify
from p2pfl_torrent.core.secure_sums import masks
from p2pfl_torrent.core.secure_sums.secret_sharing import (
    FIELD,
    RandomBelow,
    SecretFinder,
    split_secret,
)
from p2pfl_torrent.core.value_sums.exact import DIGITS, Digits, Floats, carried, to_digits
from p2pfl_torrent.core.value_sums.messages import Key, Pads, Shapes, Values
from p2pfl_torrent.core.value_sums.places import Place

DOMAIN = b"p2pfl-torrent sums v1\x00"


@dataclass(frozen=True, slots=True)
class Masking:
    """What a member of a swarm with secure sums needs to mask values.

    Attributes:
        members: the allowlist.
        needed: how many owners a sum must have, and how many of them must help to unmask it.
        random_below: draws the secret of each call.
    """

    swarm: bytes
    members: frozenset[PeerId]
    needed: int
    sign: Sign
    verify: Verify
    random_below: RandomBelow

    def subject(self, place: Place, shapes: Shapes) -> bytes:
        """Return the bytes that tie a key to one sum."""
        return DOMAIN + hashlib.sha256(msgspec.msgpack.encode((self.swarm, place, shapes))).digest()

    def is_valid(self, key: Key, subject: bytes) -> bool:
        """Whether a member has signed this key for this sum."""
        is_member = key.owner in self.members
        return is_member and self.verify(key.owner, subject + key.public_key, key.signature)


class Masker:
    """One owner's secret for one call. It is never stored.

    Attributes:
        key: its public half.
    """

    def __init__(self, masking: Masking, local: PeerId, subject: bytes, values: Floats) -> None:
        self._masking, self._subject, self._values = masking, subject, values
        self._secret = masking.random_below(FIELD)
        public_key = masks.public_key(self._secret)
        self.key = Key(local, public_key, masking.sign(subject + public_key))

    def mask(self, keys: Sequence[Key]) -> Values | None:
        """Return the masked values for a list; None if the list would not hide them."""
        if (seeds := self._seeds(keys)) is None:
            return None
        own = keys.index(self.key)
        digits = to_digits(np.append(self._values, 1.0))  # its sum shows that all masks cancel
        # Derived, not drawn: the same pad must never encrypt two different shares.
        counter = itertools.count()

        def draw(bound: int) -> int:
            seed = b"%s coefficient %d" % (seeds[own], next(counter))
            return int.from_bytes(hashlib.sha512(seed).digest(), "big") % bound

        self_secret = draw(FIELD)
        digits += _mask(masks.self_seed(self_secret), digits.shape)
        for other, seed in enumerate(seeds):
            if other != own:
                digits += (1 if own < other else -1) * _mask(_derive(seed, b"mask"), digits.shape)
        shares = split_secret(self_secret, self._masking.needed, len(keys), draw)
        return Values(
            carried(digits).astype(masks.WORD).tobytes(),
            masks.commitment(self_secret),
            tuple(
                masks.secret_bytes(share ^ int.from_bytes(_pad(seed, own), "big"))
                for share, seed in zip(shares, seeds, strict=True)
            ),
        )

    def pads(self, keys: Sequence[Key]) -> Pads | None:
        """Return what decrypts this member's share of each owner's self secret; None as ``mask``.

        The caller must be bound to these owners before it sends them.
        """
        if (seeds := self._seeds(keys)) is None:
            return None
        return Pads(tuple(_pad(seed, dealer) for dealer, seed in enumerate(seeds)))

    def _seeds(self, keys: Sequence[Key]) -> list[bytes] | None:
        """Return the secret that this member shares with each owner, and with itself."""
        masking, owners = self._masking, [key.owner for key in keys]
        if self.key not in keys or owners != sorted(set(owners)) or len(keys) < masking.needed:
            return None
        if not all(masking.is_valid(key, self._subject) for key in keys):
            return None
        context = hashlib.sha256(self._subject + msgspec.msgpack.encode(keys)).digest()
        private_key, own = masks.private_key(self._secret), keys.index(self.key)
        try:
            return [
                masks.pair_seed(private_key, key.public_key, context, (own, other))
                for other, key in enumerate(keys)
            ]
        except ValueError:  # a key of small order, with which the seed would be public
            return None


def _derive(seed: bytes, purpose: bytes) -> bytes:
    return hashlib.sha256(DOMAIN + seed + purpose).digest()


def _pad(seed: bytes, dealer: int) -> bytes:
    return _derive(seed, b"pad" + bytes([dealer]))


def _mask(seed: bytes, shape: tuple[int, ...]) -> Digits:
    words = np.zeros(shape[0] * shape[1], masks.WORD)
    masks.apply_mask(words, seed, add=True)
    return words.reshape(shape).astype(np.int64)


@dataclass(slots=True)
class MaskedSum:
    """A lead's sum of the masked values for one list. Owners are numbered by their position.

    Attributes:
        size: the number of values.
    """

    keys: Sequence[Key]
    needed: int
    size: int
    _total: Digits = field(init=False)
    _dealt: dict[int, Values] = field(default_factory=dict)
    _pads: dict[int, Pads] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._total = np.zeros((DIGITS, self.size + 1), np.int64)

    def add(self, owner: int, values: Values) -> None:
        """Add an owner's values; RemoteProtocolError if they do not fit the list."""
        has_size = len(values.data) == self._total.size * masks.WORD.itemsize
        if not has_size or len(values.shares) != len(self.keys):
            raise RemoteProtocolError("masked values of a wrong size")
        self._total += np.frombuffer(values.data, masks.WORD).reshape(self._total.shape)
        self._dealt[owner] = msgspec.structs.replace(values, data=b"")

    def add_pads(self, holder: int, pads: Pads) -> None:
        """Keep a member's pads; RemoteProtocolError if their number is wrong."""
        if len(pads.pads) != len(self.keys):
            raise RemoteProtocolError("a wrong number of pads")
        self._pads[holder] = pads

    def unmasked(self) -> Digits | None:
        """Return the sum of the values; None if pads are missing, or a member has cheated."""
        total, finder = self._total.copy(), SecretFinder(self.needed)
        for dealer, dealt in self._dealt.items():
            secret = finder.find(self._shares(dealer), _is_committed(dealt.commitment))
            if secret is None:
                return None
            total -= _mask(masks.self_seed(secret), total.shape)
        count = to_digits(np.array([float(len(self.keys))]))
        return total[:, :-1] if np.array_equal(carried(total[:, -1:]), count) else None

    def _shares(self, dealer: int) -> Mapping[int, int]:
        encrypted = self._dealt[dealer].shares
        return {
            holder: int.from_bytes(encrypted[holder], "big")
            ^ int.from_bytes(each.pads[dealer], "big")
            for holder, each in self._pads.items()
        }


def _is_committed(commitment: bytes) -> Callable[[int], bool]:
    return lambda secret: masks.commitment(secret) == commitment
