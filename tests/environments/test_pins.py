"""pyproject.toml allows no release that is older than a tested one."""

import tomllib

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.environments.building import (
    CONSTRAINTS,
    FRAMEWORK_PACKAGES,
    RECIPE_PACKAGES,
    ROOT,
    pinned,
)


def test_each_lower_bound_is_a_pinned_release() -> None:
    file = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    listed = file["project"]["dependencies"] + file["build-system"]["requires"]
    for extra in file["project"]["optional-dependencies"].values():
        listed += extra
    pins = pinned(CONSTRAINTS) | pinned(RECIPE_PACKAGES) | pinned(FRAMEWORK_PACKAGES)
    for each in map(Requirement, listed):
        [bound] = [limit.version for limit in each.specifier if limit.operator == ">="]
        assert (canonicalize_name(each.name), Version(bound)) in pins
