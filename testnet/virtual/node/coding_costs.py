"""Charges a node virtual time for coding, by the number of values and not by the bytes sent."""

import math
from collections.abc import Callable
from typing import Any

import trio

from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.codecs.codec import SliceCodec
from p2pfl_torrent.core.model.codecs.layered_codec import LayeredCodec
from testnet.virtual.node import trio_run
from testnet.virtual.node.processor import Processor

# Seconds on one core for each value, with the compiled kernels.
ENCODE_SECONDS = 8e-9
LAYER_SECONDS = 2e-9  # in addition, for each layer that is encoded
DECODE_SECONDS = 7e-9  # with averaging the value, or adding it to the model


def charge_coding(processor: Processor) -> None:
    """Delay the result of each worker thread by the time of its coding. Messages flow meanwhile."""
    unpaid: list[float] = []

    def count(codec: object, name: str, seconds: Callable[..., float]) -> None:
        method = getattr(codec, name)

        def counted(*arguments: Any) -> Any:
            unpaid.append(seconds(*arguments))
            return method(*arguments)

        setattr(codec, name, counted)

    def encoding_layers(changes: Any, depth: int, least: int = 1) -> float:
        return sum(map(len, changes)) * (ENCODE_SECONDS + depth * LAYER_SECONDS)

    for codec in CODECS.values():
        if isinstance(codec, LayeredCodec):
            count(codec, "encode", encoding_layers)
            count(codec, "encode_average", encoding_layers)
            count(codec, "decode", lambda data, sizes: sum(sizes) * DECODE_SECONDS)
        elif isinstance(codec, SliceCodec):
            count(codec, "encode", lambda form, *_: math.prod(form.shape) * ENCODE_SECONDS)
            count(codec, "decode", lambda form, *_: math.prod(form.shape) * DECODE_SECONDS)

    async def to_thread(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        delay = 0.0

        def run() -> Any:
            nonlocal delay
            result = function(*arguments)
            if unpaid:
                delay = processor.queue_coding(math.fsum(unpaid))  # threads append in any order
                unpaid.clear()
            return result

        result = await trio_run.to_thread(run, **options)
        if delay:
            with trio.CancelScope(shield=True):  # as a real thread, it cannot be cancelled
                await trio.sleep_until(trio.current_time() + delay)
        return result

    trio.to_thread.run_sync = to_thread  # type: ignore[assignment]
