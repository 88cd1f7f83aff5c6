"""What a codec must provide whose files can be cut after any layer."""

from abc import abstractmethod
from collections.abc import Sequence
from itertools import pairwise
from typing import ClassVar, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl_torrent.core.model.codecs.codec import Codec, CodecSettings, Field
from p2pfl_torrent.core.model.depths import EXACT, USUAL_DEPTH

Vector = npt.NDArray[np.float32]


class Prefix(NamedTuple):
    """What some first layers have of one slice.

    Attributes:
        factor: on the owner's weight, at least 1: x . x / x . y for the slice's change x and these
            values y. The less of the change the layers have, the larger it is.
    """

    values: Vector
    factor: float


class LayeredCodec(Codec):
    """Codes the changes of all parameters of a chunk together, as a list of layers.

    Each layer can travel as a file of its own, and any first layers can be decoded. The codec gets
    only the slices that have changed, flattened, and with finite values. That may be no slice at
    all, and it must return layers even then.

    Attributes:
        shares: for each depth from 0, the bytes of that many layers as a share of the values in
            float32. There must be at least ``USUAL_DEPTH`` layers, and a model should learn well
            with that many.
        nominal_shares: the shares by which settings choose a depth, and by which models are cut.
            They must never change, or stored swarms would get other depths and chunks.
    """

    needs_base = True
    is_layered = True
    has_exact_files = True
    largest_error = 1.0
    reads = ("chunk.progressive_share",)
    shares: ClassVar[Sequence[float]]
    nominal_shares: ClassVar[Sequence[float]]

    @abstractmethod
    def encode(self, changes: Sequence[Vector], depth: int, least: int = 1) -> list[bytes]:
        """Return the first ``depth`` layers of an update.

        A value that has not changed must be decoded as 0, and no layer may increase the error of a
        value. The mean relies on the former, see ``layered_mean``.

        Args:
            least: nobody will decode fewer layers than this, so fewer need no factors.
        """

    @abstractmethod
    def encode_average(self, changes: Sequence[Vector], depth: int) -> list[bytes]:
        """Return the first ``depth`` layers of an average, as the same bytes on every machine.

        Layers fall short of a change, which would slow learning. So each slice must be *stretched*:
        if its change is x and its layers have y, readers must get y times
        min(x . x / x . y, 1.5 x . y / y . y). The simulation checks that.
        """

    @abstractmethod
    def decode(self, data: memoryview, sizes: Sequence[int]) -> list[Prefix]:
        """Return what some first layers, which follow each other in ``data``, have of each slice.

        Raises:
            RemoteProtocolError: the data, which comes from another peer, is invalid. That includes
                values that are not finite, and factors beyond a bound that the codec sets.
        """

    @abstractmethod
    def layer_sizes(self, size: int, num_slices: int) -> list[int]:
        """Return the most bytes that each layer of ``size`` values can have."""

    def fields(
        self, settings: CodecSettings, dtype: str, shape: tuple[int, ...]
    ) -> tuple[Field, ...]:
        """Return no tensors, since the layers have the changes of all slices."""
        return ()

    def usual_share(self) -> float:
        return self.nominal_shares[USUAL_DEPTH]

    def layers_for_leads(self, settings: CodecSettings) -> int:
        asked = self.asked_depth(settings)
        return USUAL_DEPTH if asked is None or asked == EXACT else asked

    def asked_depth(self, settings: CodecSettings) -> int | None:
        """Return the depth of updates that the settings ask for; None if the links decide."""
        return self.depth_for(settings.progressive_share) if settings.progressive_share else None

    def label(self, settings: CodecSettings) -> str:
        share = float(settings.progressive_share)
        return f"{self.name}:{share!r}" if share else self.name

    def depth_for(self, share: float) -> int:
        """Return the depth whose nominal share is closest to a share, by their ratio."""
        if share >= 1:
            return EXACT
        return 1 + sum(
            share * share > low * high for low, high in pairwise(self.nominal_shares[1:])
        )
