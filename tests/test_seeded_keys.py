"""The keys of test peers repeat from run to run, and differ from each other."""

import pytest

from p2pfl_torrent.overlay.identity import Identity
from tests.forked import Program
from tests.seeded_keys import seed_keys


@pytest.mark.thorough
def test_a_seed_decides_the_keys_of_a_test_and_of_its_programs(tmp_path):
    def peer_ids(seed, folder):
        seed_keys(seed)
        with Program("p2pfl_torrent", "id", tmp_path / folder) as program:
            return {program.communicate()[0].strip(), *(Identity.ephemeral().peer_id for _ in "ab")}

    first = peer_ids("one", "first")
    assert len(first) == 3
    assert peer_ids("one", "again") == first
    assert not peer_ids("two", "other") & first
