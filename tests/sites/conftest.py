"""Fixtures that start programs on the hosts of a module's laboratory, its fixture ``lab``."""

from collections.abc import Iterator

import pytest

from benchmarks.harness.laboratory import Laboratory
from tests.sites.programs import Programs


@pytest.fixture
def programs(lab: Laboratory) -> Iterator[Programs]:
    with Programs(lab) as started:
        yield started
