"""Downloads the records of earlier runs from other members, and serves them."""

from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from p2pfl_torrent.core.lifecycle.backoff import doubling_pauses
from p2pfl_torrent.core.membership.requests import Requests
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.record.earlier_runs import (
    MAX_CHAIN_BYTES,
    PART_BYTES,
    RESPONSE_START,
    decode_request,
    digest_of,
    encode_request,
    follow_chain,
)
from p2pfl_torrent.core.record.keeper import FIRST_PAUSE, REQUEST_SECONDS
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.record_files import EarlierRecords

JOINING_SECONDS = 5.0  # that the first round waits for the download, which then goes on beside it


class RecordDownload:
    """Completes this peer's chain of earlier records.

    Args:
        members: returns the other live members.
    """

    def __init__(
        self,
        genesis: Genesis,
        records: EarlierRecords,
        requests: Requests,
        members: Callable[[], Sequence[PeerId]],
    ) -> None:
        self._records, self._requests, self._members = records, requests, members
        self._creator = genesis.creator
        self._missing = genesis.previous  # the latest record that is not known to be stored
        self._room = MAX_CHAIN_BYTES
        self._has_joined, self._has_tried = trio.Event(), trio.Event()

    async def answer(self, member: PeerId, request: bytes) -> bytes:
        """Answer a member's request; see ``requests.Answer``."""
        digest, offset = decode_request(request)
        part = await trio.to_thread.run_sync(self._records.read, digest, offset, PART_BYTES)
        return RESPONSE_START + part

    async def begin(self) -> None:
        """Begin the download, and wait a moment for it, since a run can be very short."""
        self._has_joined.set()
        with trio.move_on_after(JOINING_SECONDS):
            await self._has_tried.wait()

    async def run(self) -> None:
        """Ask the members, less and less often, until the chain is complete."""
        await trio.to_thread.run_sync(self._skip_stored)
        await self._has_joined.wait()
        for pause in doubling_pauses(FIRST_PAUSE):
            for member in sorted(self._members(), key=lambda peer: peer != self._creator):
                with suppress(StoreError):  # the rounds report a full disk
                    await self._download_from(member)
            self._has_tried.set()
            if self._missing is None:
                return
            await trio.sleep(pause)

    def _skip_stored(self) -> None:
        for record in follow_chain(self._missing, self._records.read):
            self._missing = record.genesis.previous
            self._room -= len(record.data)

    async def _download_from(self, member: PeerId) -> None:
        while (link := self._missing) and (data := await self._download(member, link.record)):
            await trio.to_thread.run_sync(self._records.save, data)
            await trio.to_thread.run_sync(self._skip_stored)
            if self._missing == link:  # the genesis names a malformed record
                self._missing = None

    async def _download(self, member: PeerId, digest: str) -> bytes | None:
        data = bytearray()
        sender, responses = trio.open_memory_channel[bytes | None](1)
        while len(data) < self._room:
            request = encode_request(digest, len(data))
            self._requests.send(member, request, REQUEST_SECONDS, sender.send_nowait)
            part = (await responses.receive() or b"").removeprefix(RESPONSE_START)
            data += part
            if len(part) < PART_BYTES:
                break
        whole = bytes(data)
        return whole if digest_of(whole) == digest else None
