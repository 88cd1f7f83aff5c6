"""Every decoder rejects invalid inputs. docs/contributing/testing.md describes longer runs."""

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.example_counts import scaled
from tests.fuzz.decoders import CORPUS, DECODERS, inputs


def modified_inputs(name: str) -> st.SearchStrategy[bytes]:
    """Valid inputs with parts replaced, repeated, moved or removed, and random bytes."""
    good = inputs(name)
    longest = max(map(len, good))
    edit = st.tuples(st.integers(0, longest), st.integers(0, 40), st.binary(max_size=12))

    def edited(data: bytes, edits: list[tuple[int, int, bytes]]) -> bytes:
        for at, length, new in edits:
            data = data[:at] + new + data[at + length :]
        return data

    return st.binary(max_size=200) | st.builds(
        edited, st.sampled_from(good), st.lists(edit, min_size=1, max_size=4)
    )


@pytest.mark.parametrize("name", DECODERS)
async def test_decoder_accepts_valid_and_rejects_invalid_inputs(name: str) -> None:
    decoder = DECODERS[name]
    for seed in decoder.seeds:
        decoder.decode(seed)
    for kept in inputs(name):
        decoder(kept)

    @given(modified_inputs(name))
    @settings(max_examples=scaled(60))
    def decode_or_reject(data: bytes) -> None:
        decoder(data)

    decode_or_reject()
    await trio.lowlevel.checkpoint()


def test_corpus_contains_only_existing_decoders() -> None:
    assert {folder.name for folder in CORPUS.iterdir()} <= DECODERS.keys()
