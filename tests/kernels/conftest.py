from __future__ import annotations

import pytest

from p2pfl_torrent.core.model.kernels import Replacements
from p2pfl_torrent.kernels.loading import has_numba, load


@pytest.fixture(scope="session", autouse=True)
def compiled() -> Replacements:
    """The compiled kernels. `make setup` has put them into the cache."""
    if not has_numba():
        pytest.skip("the extra kernels is not installed")
    return load()
