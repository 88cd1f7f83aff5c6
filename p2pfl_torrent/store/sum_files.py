"""``<state>/sums/``: the results of ``Peer.sum``, and the owners that a member is bound to.

A file is named ``ROUND-STAGE-INDEX`` after its place. It has a SHA-256 of the swarm's id and its
contents, and then these.
"""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.value_sums.places import Place, Stage
from p2pfl_torrent.store.atomic_files import replace_file
from p2pfl_torrent.store.store_errors import StoreError, storage_error
from p2pfl_torrent.system.files import make_directory, read_file, remove

_HASH_BYTES = 32


class SumFiles:
    """The stored sums of one swarm. Methods that write raise StoreError if the disk fails."""

    def __init__(self, state_dir: Path, swarm: bytes) -> None:
        self._directory, self._swarm = state_dir / "sums", swarm

    def places(self, start: Place) -> list[Place]:
        """Return the places with a result in the stage that begins at ``start``, sorted."""
        paths = self._directory.glob(f"{start.round}-{start.stage.value}-*-result")
        indexes = filter(str.isdecimal, (path.name.split("-")[2] for path in paths))
        return sorted(Place(start.round, start.stage, int(index)) for index in indexes)

    def result(self, place: Place) -> bytes | None:
        """Return an encoded result; None if there is none, or it is damaged."""
        try:
            return self._read(self._path(place, "result"))
        except OSError, ValueError:
            return None

    def bound_to(self, place: Place) -> tuple[PeerId, ...]:
        """Return the owners that were saved for a place; StoreError if they cannot be read."""
        path = self._path(place, "owners")
        try:
            return tuple(map(PeerId, self._read(path).decode().split()))
        except FileNotFoundError:
            return ()
        except (OSError, ValueError) as error:
            raise StoreError(
                f"{path} cannot be read ({error}): wait until the other members have finished this "
                "sum, delete the file, and start this peer again."
            ) from error

    def save_result(self, place: Place, result: bytes, oldest_round: int) -> None:
        """Save a result, and delete the files of places in the loop before a round."""
        self._write(self._path(place, "result"), result)
        for stage in (Stage.EXCHANGED, Stage.TRAINING):
            for path in self._directory.glob(f"*-{stage.value}-*"):
                with suppress(OSError, ValueError):
                    if int(path.name.partition("-")[0]) < oldest_round:
                        remove(path)

    def save_owners(self, place: Place, owners: Sequence[PeerId]) -> None:
        """Save the owners of a place durably."""
        self._write(self._path(place, "owners"), " ".join(owners).encode())

    def _path(self, place: Place, kind: str) -> Path:
        return self._directory / f"{place.round}-{place.stage.value}-{place.index}-{kind}"

    def _hash(self, contents: bytes) -> bytes:
        return hashlib.sha256(self._swarm + contents).digest()

    def _read(self, path: Path) -> bytes:
        data = read_file(path)
        if data[:_HASH_BYTES] != self._hash(data[_HASH_BYTES:]):
            raise ValueError("it is damaged, or belongs to another run")
        return data[_HASH_BYTES:]

    def _write(self, path: Path, contents: bytes) -> None:
        try:
            make_directory(self._directory)
        except OSError as error:
            raise storage_error(self._directory, error) from error
        replace_file(path, [self._hash(contents), contents])
