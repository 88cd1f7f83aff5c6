"""Copies a large model into a file, so that the copy takes no memory."""

from __future__ import annotations

import tempfile
from contextlib import suppress
from pathlib import Path

import numpy as np

from p2pfl_torrent.core.model.chunking import (
    checkpoint_layout,
    decode_plain_chunk,
    encode_plain_chunk_parts,
)
from p2pfl_torrent.core.model.tensors import Array, Arrays, ModelSpec
from p2pfl_torrent.store.mapped import map_open_file

MAX_COPIED_BYTES = 32 << 20  # a copy of a smaller model stays in memory


def copy_arrays(spec: ModelSpec, arrays: Arrays, state_dir: str) -> dict[str, Array]:
    """Return a copy of a model's arrays, which must not be written.

    That of a large model is a mapped file without a name, if there is room for it.

    Args:
        state_dir: on whose disk the file is; it need not exist. Empty for the temporary directory.
    """
    if spec.nbytes > MAX_COPIED_BYTES:
        layout, path = checkpoint_layout(spec), Path(state_dir or tempfile.gettempdir())
        with suppress(OSError):
            directory = next(each for each in (path, *path.parents) if each.is_dir())
            with tempfile.TemporaryFile(dir=directory) as file:
                file.writelines(encode_plain_chunk_parts(layout, 0, arrays))
                file.flush()
                values = decode_plain_chunk(layout, 0, map_open_file(file))
            return {tensor.name: array for tensor, array in zip(spec.tensors, values, strict=True)}
    return {tensor.name: np.array(arrays[tensor.name]) for tensor in spec.tensors}
