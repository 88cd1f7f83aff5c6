"""Reads the tensors of a pretrained model from its safetensors files."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError, safe_open

from p2pfl_torrent.core.errors import ConfigError, shorten
from p2pfl_torrent.core.model.tensors import FILE_DTYPES, Array
from p2pfl_torrent.learning.state import STORED_DTYPES
from p2pfl_torrent.learning.tensor_bytes import array_view, byte_parts, checksum
from p2pfl_torrent.system.files import read_file

WHOLE_FILE, INDEX_FILE = "model.safetensors", "model.safetensors.index.json"  # of transformers

_TORCH_DTYPES = {name: dtype for dtype, name in STORED_DTYPES.items()}

_WRONG_INDEX = (ValueError, LookupError, TypeError, AttributeError, RecursionError)


class BaseFiles:
    """A safetensors file, or a directory that ``save_pretrained`` has written.

    Attributes:
        shapes: of all tensors, by name.

    Raises:
        ConfigError: it cannot be read.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.shapes: dict[str, tuple[int, ...]] = {}
        self._files: dict[str, Path] = {}
        self._complex: set[str] = set()
        self._checksums: dict[tuple[str, str], str] = {}
        try:
            for file in _files_of(path):
                with _opened(file) as opened:
                    for name in list(opened.keys()):
                        self.shapes[name] = tuple(opened.get_slice(name).get_shape())
                        self._files[name] = file
                        if opened.get_slice(name).get_dtype() == "C64":
                            self._complex.add(name)
        except (OSError, SafetensorError, *_WRONG_INDEX) as error:
            raise ConfigError(
                f"{path} cannot be read ({shorten(str(error))}): give a safetensors file, or a "
                f"directory with {WHOLE_FILE} or its shards."
            ) from error

    def find(self, name: str, dtype: str, shape: tuple[int, ...], expected: str) -> str | None:
        """Return the name under which the files have a tensor; None if they lack it.

        Args:
            expected: its checksum in that dtype, or empty. With it, a tensor is also found if it
                is tied to another, or if a library renames it when it loads it.
        """
        fitting = [each for each, found in self.shapes.items() if found == shape and dtype]
        if dtype != "C64":  # a cast would drop the imaginary parts
            fitting = [each for each in fitting if each not in self._complex]
        if not expected:
            return max(
                (each for each in fitting if f".{name}".endswith(f".{each}")), key=len, default=None
            )
        fitting.sort(key=lambda each: not name.endswith(each))
        return next((each for each in fitting if self._checksum(each, dtype) == expected), None)

    def dtype(self, name: str) -> str:
        """Return a tensor's dtype, as safetensors names it."""
        with _opened(self._files[name]) as opened:
            return str(opened.get_slice(name).get_dtype())

    def read(self, name: str, dtype: str) -> Array:
        """Return a tensor's values in a dtype."""
        parts = [array_view(part) for part in byte_parts(self._tensor(name, dtype))]
        data = parts[0] if parts else np.empty(0, np.uint8)
        return data.view(FILE_DTYPES[dtype]).reshape(self.shapes[name])

    def _checksum(self, name: str, dtype: str) -> str:
        if (name, dtype) not in self._checksums:
            self._checksums[name, dtype] = checksum(self._tensor(name, dtype))
        return self._checksums[name, dtype]

    def _tensor(self, name: str, dtype: str) -> torch.Tensor:
        with _opened(self._files[name]) as opened:
            tensor: torch.Tensor = opened.get_tensor(name)
        return tensor.to(_TORCH_DTYPES[dtype])


def _opened(file: Path) -> Any:
    return safe_open(file, framework="pt")


def _files_of(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path]
    if (path / WHOLE_FILE).exists() or not (path / INDEX_FILE).exists():
        return [path / WHOLE_FILE]
    shards = json.loads(read_file(path / INDEX_FILE))["weight_map"]
    return [path / name for name in sorted(set(shards.values()))]
