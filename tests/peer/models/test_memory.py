"""An exchange needs little more memory than the peer's own update."""

import pytest

from benchmarks.speed.memory import exchange

MEGABYTES = 80.0


@pytest.mark.slow
@pytest.mark.quiet
def test_an_exchange_does_not_copy_the_model() -> None:
    result = exchange(2, MEGABYTES, rounds=1)
    assert result.complete
    assert result.hashes_equal
    # a chunk, buffers for averaging and data in transit take 20 to 30 MB; a copy would take 80
    assert result.peak_without_update_mb < MEGABYTES * 0.75
