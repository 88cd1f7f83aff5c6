"""Both ends of a stream agree on the aliases, whatever is sent."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.transfer.update_aliases import ALIAS_BYTES, MAX_ALIASES, UpdateAliases


def update(index: int) -> bytes:
    return index.to_bytes(32, "big")


@given(st.lists(st.tuples(st.integers(0, MAX_ALIASES + 50), st.integers(1, 60)), max_size=60))
def test_aliases_are_decoded_to_the_same_updates(runs: list[tuple[int, int]]) -> None:
    sender, receiver = UpdateAliases(), UpdateAliases()
    for first, length in runs:
        for index in range(first, first + length):
            assert receiver.decode(sender.encode(update(index))) == update(index)


def test_the_oldest_alias_is_reused_when_all_are_assigned() -> None:
    sender, receiver = UpdateAliases(), UpdateAliases()
    for index in range(MAX_ALIASES + 1):
        assert receiver.decode(sender.encode(update(index))) == update(index)
    assert len(sender.encode(update(1))) == ALIAS_BYTES
    assert sender.encode(update(0)) == update(0)


def test_a_sender_need_not_use_aliases() -> None:
    receiver = UpdateAliases()
    for index in (5, 5, 6, 5):
        assert receiver.decode(update(index)) == update(index)
    assert receiver.decode(b"\0\1") == update(6)


@pytest.mark.parametrize("ref", [b"\0\1", b"\xff\xff", b"", b"\0", bytes(20), bytes(33)])
def test_invalid_references_are_refused(ref: bytes) -> None:
    receiver = UpdateAliases()
    receiver.decode(update(1))
    with pytest.raises(RemoteProtocolError):
        receiver.decode(ref)


def test_an_id_that_spans_two_known_ones_is_new() -> None:
    aliases = UpdateAliases()
    first, second, spanning = b"a" * 16 + b"b" * 16, b"b" * 16 + b"c" * 16, b"b" * 32
    assert [aliases.encode(each) for each in (first, second, spanning)] == [first, second, spanning]
    assert aliases.decode(aliases.encode(spanning)) == spanning
