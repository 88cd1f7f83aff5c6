"""Real peers exchange compressed chunks."""

from typing import Any

import numpy as np
import pytest
import torch

from p2pfl_torrent.core.errors import UpdateError
from p2pfl_torrent.core.model.chunk_files import encode_chunk_file
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.tensors import Arrays, model_hash
from p2pfl_torrent.core.round import encoders
from p2pfl_torrent.learning.state import to_arrays
from tests.peer.swarms import Member, all_done, swarm

CHUNKS: list[tuple[dict[str, Any], float]] = [
    ({"compression": "none"}, 1.05),
    ({"compression": "fp16"}, 0.55),
    ({"compression": "bf16"}, 0.55),
    ({"compression": "int8"}, 0.31),
    ({"compression": "int8", "delta": True}, 0.31),
    ({"compression": "none", "delta": True}, 1.05),
    ({"compression": "topk", "topk_share": 0.05}, 0.15),
    ({"compression": "int8", "zstd_level": 3}, 0.3),
    ({"compression": "none", "zstd_level": 1}, 1.05),
]
"""Keys of ``chunk``, and the most bytes received as a share of the other peers' weights."""


@pytest.mark.thorough
@pytest.mark.parametrize(("chunk", "ratio"), CHUNKS, ids=str)
async def test_all_peers_get_identical_models(chunk: dict[str, Any], ratio: float) -> None:
    async with swarm(3, chunk=chunk) as members:
        await all_done(members)
    for round in (0, 1):
        reports = [member.reports[round] for member in members]
        assert {report.closed_by for report in reports} == {"complete"}
        assert len({report.model_hash for report in reports}) == 1
        assert {owner.status for report in reports for owner in report.owners} == {"complete"}
        weights = 2 * 4 * sum(weight.numel() for weight in members[0].model.parameters())
        assert max(r.bytes_payload for r in reports) < ratio * weights
    first = list(members[0].model.parameters())
    for member in members[1:]:
        for mine, others in zip(first, member.model.parameters(), strict=True):
            assert torch.equal(mine, others)


@pytest.mark.thorough
async def test_values_too_large_for_the_codec_are_an_error() -> None:
    messages: list[str] = []

    async def share_too_large_weights(member: Member, round: int) -> None:
        weight = next(member.model.parameters())
        whole = weight.detach().clone()
        weight.data.fill_(1e30)
        with pytest.raises(UpdateError) as error:
            await member.peer.exchange(num_samples=1)
        messages.append(str(error.value))
        weight.data.copy_(whole)

    async with swarm(
        2, before_exchange=share_too_large_weights, chunk={"compression": "fp16"}
    ) as members:
        await all_done(members)
    assert "holds values too large for fp16" in messages[0]
    assert members[0].reports[-1].model_hash == members[1].reports[-1].model_hash


@pytest.mark.thorough
async def test_invalid_chunks_are_left_out_and_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The scales in its chunks are NaN. All peers leave them out, also the owner, which reads what
    it sent.
    """
    hostile: set[str] = set()

    def encode(layout: Layout, index: int, arrays: Arrays, *others: Any) -> list[bytes]:
        file = bytearray(b"".join(encode_chunk_file(layout, index, arrays, *others)))
        if model_hash(layout.spec, arrays).hex() in hostile:
            for _, field, offset in layout.chunk_format(index).fields:
                if field.suffix == ":scale":
                    file[offset : offset + 4] = np.float32(np.nan).tobytes()
        return [bytes(file)]

    async def mark_as_hostile(member: Member, round: int) -> None:
        if member.number == 2:
            spec = member.swarm_member.layout.spec
            hostile.add(model_hash(spec, to_arrays(member.model, spec)).hex())

    monkeypatch.setattr(encoders, encode_chunk_file.__name__, encode)
    # Scores based on the last update would raise an error at the hostile peer itself.
    chunk = {"compression": "int8", "importance_method": "l2_norm"}
    async with swarm(3, before_exchange=mark_as_hostile, chunk=chunk) as members:
        await all_done(members)
    for round in (0, 1):
        reports = [member.reports[round] for member in members]
        assert len({report.model_hash for report in reports}) == 1
        for report in reports:
            statuses = {owner.owner: owner.status for owner in report.owners}
            assert statuses.pop(members[1].id) == "refused"
            assert set(statuses.values()) == {"complete"}
