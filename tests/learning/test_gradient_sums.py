import torch

from p2pfl_torrent.learning.gradient_sums import DeviceSums, ParameterSlice

PIECES = [
    [ParameterSlice(0, slice(0, 2), 6), ParameterSlice(1, slice(2, 3), 3)],
    [ParameterSlice(1, None, 1)],
]
"""Two parameters in two chunks."""


def scalars(*values: float, dtype: torch.dtype = torch.float32) -> list[torch.Tensor]:
    return [torch.tensor(value, dtype=dtype) for value in values]


def totals(sums: DeviceSums) -> list[list[float]]:
    found = [[0.0, 0.0] for _ in range(2)]
    sums.add_to(found)
    return found


def made() -> DeviceSums:
    return DeviceSums(PIECES, 1, torch.device("cpu"))


def test_observations_add_up_by_chunk_for_all_dtypes() -> None:
    sums = made()
    sums.add({0: scalars(1, 2), 1: scalars(4, dtype=torch.float64)})
    sums.add({0: scalars(8, 16), 1: scalars(32, dtype=torch.float64)})
    assert totals(sums) == [[12, 9], [2 * 3 + 2 * 1, 2 + 16 + 4 + 32]]


def test_parameter_without_an_observation_is_ignored() -> None:
    sums = made()
    sums.add({1: scalars(4)})
    assert totals(sums) == [[0, 0], [1, 4]]


def test_sum_that_is_not_finite_excludes_its_parameter() -> None:
    sums = made()
    sums.add({0: scalars(1, 2), 1: scalars(4)})
    sums.add({0: scalars(8, float("nan")), 1: scalars(float("inf"))})
    assert totals(sums) == [[6, 1], [4, 6]]


def test_observation_can_replace_the_previous_ones_if_it_is_finite() -> None:
    sums = made()
    sums.add({0: scalars(1, 2), 1: scalars(4)}, replace=True)
    sums.add({0: scalars(8, 16), 1: scalars(float("nan"))}, replace=True)
    assert totals(sums) == [[6, 8], [4, 16 + 4]]
