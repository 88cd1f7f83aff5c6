"""The compression of a swarm: which codec stores each slice, and whether as a change."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import cast

import numpy as np

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.codecs.codec import (
    Field,
    SliceCodec,
    SliceFormat,
    Wide,
    largest_finite,
    widen,
)
from p2pfl_torrent.core.model.codecs.layered_codec import LayeredCodec
from p2pfl_torrent.core.model.tensors import FLOAT_DTYPES, Array
from p2pfl_torrent.core.model.thresholds import (
    Thresholds,
    round_to,
)

MAX_ZSTD_LEVEL = 19  # higher levels may need 128 MiB of memory to decompress


@dataclass(frozen=True, slots=True)
class Compression:
    """How a swarm's chunk files are compressed; part of the genesis.

    Attributes:
        codec: a key of ``CODECS``.
        delta: whether floats are sent as the change since the update's base.
        topk_share: share of a slice's changes that ``topk`` sends.
        zstd_level: level at which updates are packed by zstd; 0 for none. With any other, averages
            are canonical frames.
        one_scale: whether ``int8`` uses a single scale for a vector of any length. Swarms that
            version 0.1.0 started do; their genesis has ``int8`` without a number.
        names_base: whether a file ends with a hash of the values that it changes. Then only the
            slices that the codec makes smaller are changes.
        progressive_share: share of the bytes that a codec with layers sends; 0 if the links decide.
    """

    codec: str = "none"
    delta: bool = False
    topk_share: float = 1.0
    zstd_level: int = 0
    one_scale: bool = False
    names_base: bool = False
    progressive_share: float = 0.0

    @property
    def name(self) -> str:
        """The name in manifests and the genesis; ``none`` for uncompressed files."""
        codec = CODECS[self.codec]
        parts = ["delta"] if self.delta and not codec.needs_base else []
        parts += [] if self.codec == "none" else [codec.label(self)]
        parts += [f"zstd:{self.zstd_level}"] if self.zstd_level else []
        return "+".join(parts) or "none"

    @property
    def is_plain(self) -> bool:
        """Whether files hold the values as they are."""
        return self.codec == "none" and not self.delta and not self.zstd_level

    @property
    def is_exact(self) -> bool:
        """Whether the codec keeps every value."""
        return CODECS[self.codec].is_exact

    @property
    def needs_base(self) -> bool:
        """Whether a reader needs the model that an update was trained from."""
        return self.delta or CODECS[self.codec].needs_base

    @property
    def rounds_unchanged(self) -> bool:
        """Whether even a value that training has not changed is rounded."""
        return not self.is_exact and not self.needs_base

    @property
    def keeps_unsent(self) -> bool:
        """Whether an owner adds the changes that it did not send to its next update."""
        return CODECS[self.codec].keeps_unsent

    @property
    def is_layered(self) -> bool:
        """Whether files have layers, of which any prefix can be read."""
        return CODECS[self.codec].is_layered

    @property
    def layers(self) -> LayeredCodec:
        """The codec, which must have layers."""
        return cast("LayeredCodec", CODECS[self.codec])

    @property
    def asked_depth(self) -> int | None:
        """As ``LayeredCodec.asked_depth``. The codec must have layers."""
        return self.layers.asked_depth(self)

    @property
    def can_be_exact(self) -> bool:
        """Whether any files have the values themselves."""
        return self.is_exact or CODECS[self.codec].has_exact_files

    def for_averages(self) -> Compression:
        """Return the compression of averages in the mode ``reduce``.

        A lossy codec always gets an average's change: rounding the weights a second time would
        undo every change below half a step.
        """
        if self.is_exact:
            return Compression(zstd_level=self.zstd_level)
        codec = CODECS[self.codec].for_averages or self.codec
        return Compression(codec, True, self.topk_share, self.zstd_level, names_base=True)


PLAIN = Compression()


def slice_format(
    compression: Compression, dtype: str, shape: tuple[int, ...], *, is_trained: bool = True
) -> SliceFormat:
    """Return the format of a slice, which is the same on every peer.

    Args:
        is_trained: ``ModelSpec.is_trained`` of its tensor. Buffers are always sent exactly: a
            running variance that is rounded to 0, or changed only in part, ruins the model.
    """
    plain = Field("", dtype, shape)
    if dtype not in FLOAT_DTYPES or not is_trained:
        return SliceFormat("none", False, dtype, shape, (plain,))
    delta = compression.needs_base
    fields = CODECS[compression.codec].fields(compression, dtype, shape)
    if fields is not None and sum(field.nbytes for field in fields) < plain.nbytes:
        return SliceFormat(compression.codec, delta, dtype, shape, fields)
    return SliceFormat("none", delta and not compression.names_base, dtype, shape, (plain,))


def encode_slice(
    form: SliceFormat, values: Array, base: Array | None = None, unsent: Array | None = None
) -> list[Array] | None:
    """Return the arrays that store a slice, or None if the codec cannot represent its values.

    Args:
        base: the slice in the update's base, for a format with ``delta``.
        unsent: changes that this owner's earlier updates left out; they are added.
    """
    if form.codec == "none" and not form.delta:
        return [values]
    wide = values_to_send(form, values, base, unsent)
    return _codec_of(form).encode(form, wide, base if form.delta else None)


def values_to_send(
    form: SliceFormat, values: Array, base: Array | None, unsent: Array | None
) -> Wide:
    """Return the values to encode: the slice itself, or its change plus what was left out before.

    What was left out is added only as far as the result stays in the dtype's range. Otherwise
    readers would get infinity and refuse the chunk, and infinity would be left over for all later
    updates.
    """
    wide = widen(form.dtype, values)
    if form.delta:
        wide = wide - widen(form.dtype, _require_base(base))
    if unsent is None:
        return wide
    with np.errstate(over="ignore", invalid="ignore"):
        wide = wide + cast("Wide", unsent)
        start = widen(form.dtype, _require_base(base))
        target, largest = start + wide, largest_finite(form.dtype)
        return np.where(np.abs(target) > largest, np.clip(target, -largest, largest) - start, wide)


def unsent_change(
    form: SliceFormat, values: Array, base: Array, unsent: Array | None, fields: Sequence[Array]
) -> Wide:
    """Return the part of the change that readers of these fields do not get.

    The owner adds it to its next update (error feedback: Seide et al. 2014, Stich et al. 2018). It
    is measured after decoding, so it includes changes that are too small for the tensor's dtype.
    """
    sent = widen(form.dtype, decode_slice(form, fields, base)) - widen(form.dtype, base)
    return np.asarray(values_to_send(form, values, base, unsent) - sent)


def decode_slice(
    form: SliceFormat,
    arrays: Sequence[Array],
    base: Array | None = None,
    thresholds: Thresholds | None = None,
) -> Array:
    """Return the values of a slice in its own dtype.

    Args:
        base: the slice in the update's base, for a format with ``delta``.
        thresholds: as in ``round_to``.

    Raises:
        RemoteProtocolError: the scales or indices are invalid. The reason does not name the chunk.
    """
    if form.codec == "none" and not form.delta:
        return arrays[0]
    if not form.fields:  # its change is in the layers that follow
        return np.asarray(_require_base(base))
    with np.errstate(over="ignore", invalid="ignore"):  # non-finite values are refused later
        wide = _codec_of(form).decode(form, arrays)
        if form.delta:
            wide = widen(form.dtype, _require_base(base)) + wide
    return round_to(form.dtype, wide, thresholds)


def _codec_of(form: SliceFormat) -> SliceCodec:
    return cast("SliceCodec", CODECS[form.codec])  # only these give a slice fields


def _require_base(base: Array | None) -> Array:
    if base is None:
        raise LocalProtocolError("a compressed change can be decoded only with its base")
    return base
