"""Two machines set up from one disk image have the same identity."""

import shutil
from pathlib import Path

import pytest
import trio

from p2pfl_torrent import AsyncPeer, JoinError
from tests.peer.faults.test_start_again import TEST_TIMEOUT, Site


@pytest.mark.thorough
async def test_peers_with_a_copied_identity_are_refused(skipping_clock, tmp_path: Path) -> None:
    founder, original, copy = (Site(tmp_path, number) for number in (1, 2, 3))
    shutil.copy(original.state_dir / "identity.key", copy.state_dir)
    refusals = []

    async def join(peer: AsyncPeer) -> None:
        with pytest.raises(JoinError, match="has the same identity") as caught:
            async with peer:
                pass
        refusals.append(str(caught.value))

    with trio.fail_after(TEST_TIMEOUT):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(founder.take_part, founder.peer([], 3))
            async with trio.open_nursery() as joining:
                for site in (original, copy):
                    joining.start_soon(join, site.peer([founder.address], 3))
            nursery.cancel_scope.cancel()
    assert len(refusals) == 2
    assert all("a new, empty state_dir" in refusal for refusal in refusals)
    assert any(str(original.state_dir) in refusal for refusal in refusals)
