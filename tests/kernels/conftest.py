import pytest

from p2pfl_torrent.core.model.kernels import Replacements
from p2pfl_torrent.kernels.loading import has_numba, load

collect_ignore_glob = [] if has_numba() else ["test_*.py"]  # numba lacks wheels for some machines


@pytest.fixture(scope="session", autouse=True)
def compiled() -> Replacements:
    """The compiled kernels. `make setup` has put them into the cache."""
    return load()
