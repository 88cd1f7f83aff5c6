"""Derives the runs to which a federated one is compared: each site alone, and all data pooled."""

from collections.abc import Iterator
from dataclasses import replace

from p2pfl_torrent.runlog.history.fleet import ALONE, FEDERATED, POOLED
from testnet.plans.description import Fleet
from testnet.programs.workload import DATA_KEY, Keys, checked_keys

PLAIN_TRAINING = {
    "bittorrent.enable": False,  # so there is no outer step, and no coding
    "federate.secure_sums": False, "federate.overlap": False, "federate.sample": 0.0,
    "federate.patience": 0, "federate.on_merge": "keep", "task.proximal": 0.0,
    "privacy.clip_norm": 0.0, "privacy.noise_multiplier": 0.0, "privacy.max_epsilon": 0.0,
}  # fmt: skip


def with_baselines(fleet: Fleet, pooled: str | None) -> Iterator[tuple[str, Fleet]]:
    """Yield each kind of training with its fleet.

    Args:
        pooled: the path of all sites' data; None leaves that training out.
    """
    federated = _with_keys(fleet, {"metrics.test_checksum": True})
    alone = replace(_with_keys(federated, PLAIN_TRAINING), faults=())
    yield ALONE, alone
    yield FEDERATED, federated
    if pooled is not None:
        yield POOLED, _with_keys(alone, checked_keys({DATA_KEY: pooled}))


def _with_keys(fleet: Fleet, keys: Keys) -> Fleet:
    settings = {**fleet.workload.settings, **keys}
    return replace(fleet, workload=replace(fleet.workload, settings=settings))
