"""Proposing protocols takes one round trip if the first one is accepted."""

import pytest
import trio
from libp2p.custom_types import TProtocol
from libp2p.protocol_muxer.exceptions import MultiselectCommunicatorError
from libp2p.utils import encode_delim
from trio.testing import MockClock

from p2pfl_torrent.overlay.connection.negotiation import select_protocol

GREETING = "/multistream/1.0.0"
FAST, PLAIN = TProtocol("/fast/1"), TProtocol("/plain/1")


def encoded(*messages: str) -> bytes:
    return b"".join(encode_delim(message.encode()) for message in messages)


class ScriptedPeer:
    """The other side: gives the next reply after each write, and waits if there is none."""

    def __init__(self, *answers: bytes) -> None:
        self.written: list[bytes] = []
        self._answers = list(answers)
        self._here = b""

    async def write(self, data: bytes, /) -> None:
        self.written.append(data)
        if self._answers:
            self._here += self._answers.pop(0)

    async def read(self, n: int | None = None, /) -> bytes:
        if not self._here:
            await trio.sleep_forever()
        taken, self._here = self._here[:n], self._here[n or 0 :]
        return taken


async def test_first_proposal_is_sent_with_the_greeting() -> None:
    pipe = ScriptedPeer(encoded(GREETING, FAST))
    assert await select_protocol(pipe, [FAST, PLAIN]) == FAST
    assert pipe.written == [encoded(GREETING, FAST)]


async def test_next_protocol_is_proposed_after_a_refusal() -> None:
    pipe = ScriptedPeer(encoded(GREETING, "na"), encoded(PLAIN))
    assert await select_protocol(pipe, [FAST, PLAIN]) == PLAIN
    assert pipe.written == [encoded(GREETING, FAST), encoded(PLAIN)]


async def test_all_protocols_are_refused() -> None:
    assert (
        await select_protocol(ScriptedPeer(encoded(GREETING, "na"), encoded("na")), [FAST, PLAIN])
        is None
    )


@pytest.mark.parametrize("answer", [encoded("HTTP/1.1 400"), encoded(GREETING, "/another/1")])
async def test_invalid_reply(answer: bytes) -> None:
    with pytest.raises(MultiselectCommunicatorError):
        await select_protocol(ScriptedPeer(answer), [FAST])


async def test_negotiation_times_out(
    autojump_clock: MockClock,
) -> None:
    began = trio.current_time()
    with pytest.raises(MultiselectCommunicatorError, match="within 5 s"):
        await select_protocol(ScriptedPeer(), [FAST], 5)
    assert trio.current_time() - began == 5
