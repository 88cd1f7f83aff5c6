"""The codecs of ``chunk.compression``, a class each. docs/specs/compression.md has the formats.

A codec sees only floats, and knows nothing of routes or manifests. To add one, subclass
`SliceCodec` or `LayeredCodec` in a new module, and list it here and in the type of
``chunk.compression``.
"""

from p2pfl_torrent.core.model.codecs.codec import Codec
from p2pfl_torrent.core.model.codecs.floats import Bf16, Fp16, Plain
from p2pfl_torrent.core.model.codecs.int8 import Int8
from p2pfl_torrent.core.model.codecs.progressive import Progressive
from p2pfl_torrent.core.model.codecs.topk import TopK

CODECS: dict[str, Codec] = {
    each.name: each() for each in (Plain, Fp16, Bf16, Int8, TopK, Progressive)
}
