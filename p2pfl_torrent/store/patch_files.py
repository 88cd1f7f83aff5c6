"""``<state>/patches/round-N``: the patch of round N, kept for peers that are behind.

The files are not synchronised: a peer that applies a patch checks the hash of its result.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.core.round.context import File
from p2pfl_torrent.core.round.patches import HEADER, MAX_PATCHES, Patch, read_header
from p2pfl_torrent.store.mapped import write_all
from p2pfl_torrent.system.files import open_file, remove, remove_without_waiting, replace


class PatchFiles:
    """The patches in one state directory. A disk that fails loses patches, and raises no error.

    Attributes:
        stored: the patches by path, the oldest first. It is replaced, never changed, so another
            thread may read it.
    """

    def __init__(self, state_dir: Path) -> None:
        self._directory = state_dir / "patches"
        self.stored: dict[Path, Patch] = {}
        for path in sorted(self._directory.glob("round-*"), key=lambda p: (len(p.name), p.name)):
            with suppress(OSError):
                self._register(path)

    def _register(self, path: Path) -> None:
        with open_file(path) as file:
            patch = read_header(file.read(HEADER.size), file.seek(0, 2))
        if patch is None or path.suffix:
            remove(path)
        else:
            self.stored = {**self.stored, path: patch}

    def save(self, round: int, parts: Sequence[File]) -> None:
        """Store the patch of a round."""
        draft, offset = self._directory / f"round-{round}.tmp", 0
        with suppress(OSError):
            try:
                self._directory.mkdir(exist_ok=True)
                with open_file(draft, "w") as file:
                    for part in parts:
                        write_all(file.fileno(), part, offset)
                        offset += len(part)
                replace(draft, draft.with_suffix(""))
                self._register(draft.with_suffix(""))
            finally:
                remove(draft)

    def make_room(self, max_bytes: float) -> None:
        """Delete the oldest patches, until the others have these bytes and allow one more patch."""
        kept = dict(self.stored)
        for path in self.stored:
            if len(kept) >= MAX_PATCHES or sum(each.size for each in kept.values()) > max_bytes:
                del kept[path]
                with suppress(OSError):
                    remove_without_waiting(path)
        self.stored = kept
