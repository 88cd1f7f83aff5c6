import json
from pathlib import Path

import pytest

from benchmarks.harness.training_loop import PaddedModel
from benchmarks.harness.training_node import ArrivalWindow
from benchmarks.speed import training
from benchmarks.swarm_member import noise_model
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import ChunkReceived, ManifestSeen
from p2pfl_torrent.peer.model.local_model import LocalModel

HERE, THERE = PeerId("here"), PeerId("there")


def test_peers_with_and_without_torch_have_the_same_chunks() -> None:
    spec = training.member_spec(150.0, 1, 0, [])
    config = PeerConfig.from_mapping(spec.config)
    with_torch = LocalModel(
        config, PaddedModel(spec), evaluate=None, optimizer=None, calibration=None
    )
    shapes = noise_model(spec)
    assert with_torch.spec.tensors == shapes.tensors
    theirs = plan_layout(config, with_torch.spec, with_torch.architecture)
    assert theirs.digest == plan_layout(config, shapes).digest


def batches(*times: float) -> list[tuple[float, float]]:
    """Return batches that ended at these times, trained without waiting for a core."""
    return [(time, 0.0) for time in times]


def test_a_rate_counts_batches_within_the_windows() -> None:
    done = batches(0.5, 1.0, 1.5, 2.0, 4.0, 5.0, 9.0)
    assert training.rates(done, [(0.9, 3.0)]) == (2.0, 2.0)
    assert training.rates(done, [(0.0, 2.0), (3.5, 6.0)]) == (1.6, 1.6)


def test_waiting_for_a_core_can_be_excluded() -> None:
    done = [(0.0, 5.0), (1.0, 5.5), (2.0, 6.0), (3.0, 7.0)]
    assert training.rates(done, [(0.0, 2.5)]) == (1.0, 2.0)


def test_a_window_without_batches_is_an_error() -> None:
    with pytest.raises(ValueError, match="the update is too small"):
        training.rates(batches(1.0, 2.5), [(2.0, 3.0)])


def test_training_is_compared_with_the_seconds_around_a_transfer() -> None:
    done = batches(
        *(0.0, 0.5, 1.0, 1.5, 2.0),  # two per second; the sender is told to start at 2
        *(2.4, 2.5, 2.6),  # the sender hashes: counts neither as alone nor as beside
        *(3.5, 4.5, 5.5, 6.5),  # one per second, while the update arrives from 3 to 7
        *(7.5, 8.0, 8.5, 9.0),
    )
    quiet = training.Transfer((0.0, 2.0), 0.5, (), 0.0)
    figures = training.compare_transfers(
        100.0, quiet, training.Transfer((3.0, 7.0), 0.7, done, 2.0)
    )
    assert figures.batches_alone == 2.0
    assert figures.batches_beside == 1.0
    assert figures.training_ratio == figures.training_ratio_on_core == 0.5
    assert figures.exchange_ratio == 2.0
    assert figures.megabytes_alone == 50.0


def test_a_transfer_lasts_from_the_manifest_to_the_last_chunk() -> None:
    window = ArrivalWindow()
    own = ChunkReceived(HERE, 1, 0, 100, 0, HERE)
    chunks = [ChunkReceived(THERE, 1, k, 50, k, THERE) for k in range(2)]
    assert not window.is_over(own, HERE)
    assert not window.is_over(ManifestSeen(THERE, 1, THERE, 10, 100), HERE)
    began = window.began
    assert not window.is_over(own, HERE)
    assert not window.is_over(chunks[0], HERE)
    assert window.is_over(chunks[1], HERE)
    assert window.began == began > 0


@pytest.mark.slow
@pytest.mark.quiet
def test_both_variants_exchange_updates_during_training(tmp_path: Path) -> None:
    file = tmp_path / "result.json"
    command = "--megabytes 20 --pace 20 --repeats 1 --json"
    assert training.main([*command.split(), str(file)]) == 0
    result = json.loads(file.read_text(encoding="utf-8"))
    for network in ("thread", "process"):
        figures = result[network]
        assert figures["training_ratio"] > 0
        assert figures["batches_alone"] > 0
        # The kernel limits the rate: except for a burst at the start, nothing is faster.
        assert 0 < figures["megabytes_alone"] < 30
