"""Each lower bound in pyproject.toml is a version with which tests run."""

from tests.environments.lower_bounds import FROM_CONDA, OLDEST, ROOT, bounds, pinned


def test_the_oldest_environment_has_each_library_at_its_bound() -> None:
    untested = {each for each in bounds().items() if each[0] not in FROM_CONDA} - pinned(OLDEST)
    assert not untested, "run python -m tests.environments.lower_bounds"


def test_the_bound_of_a_tool_is_its_pinned_version() -> None:
    tools = {each for each in bounds(of_tools=True).items() if each not in bounds().items()}
    assert not tools - pinned(ROOT / "constraints.txt")
