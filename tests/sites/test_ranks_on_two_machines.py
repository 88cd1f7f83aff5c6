"""The ranks of a site find each other, though each machine's name resolves to loopback."""

from collections.abc import Iterator

import pytest

from benchmarks.harness.laboratory import Laboratory, laboratory
from tests.sites.programs import NEEDS_LABORATORY, line_with

pytestmark = NEEDS_LABORATORY

RANK = """
import ctypes, os, socket, sys, torch, torch.distributed as dist
from torch.testing._internal.distributed import fake_pg  # stands for NCCL, which finds its own way
from p2pfl_torrent import ConfigError, DistributedPeer, PeerConfig
from p2pfl_torrent.learning.ranks import rank_group

rank, master = int(sys.argv[1]), sys.argv[3]
assert ctypes.CDLL(None).unshare(0x4000000) == 0  # a host name of its own
socket.sethostname(f"127.0.1.{rank + 1}")
os.environ.pop("GLOO_SOCKET_IFNAME", None)
dist.init_process_group("fake", store=dist.FileStore(sys.argv[2], 2), rank=rank, world_size=2)
config = PeerConfig().with_values(federate__client_num=1, bittorrent__enable=False)
for os.environ["MASTER_ADDR"] in (master, "localhost"):
    try:
        with DistributedPeer(config, torch.nn.LayerNorm(2)) as peer:
            print("round", peer.exchange(1).round, flush=True)
    except ConfigError as error:
        print(error, flush=True)
    rank_group.CONNECT_TIMEOUT = 1
input()
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Laboratory]:
    with laboratory({"office": "cone"}) as lab:
        yield lab


def test_they_connect_on_the_route_to_the_master_or_name_the_variable(lab, programs, tmp_path):
    ranks = [
        programs.start(host, "-c", RANK, rank, tmp_path / "store", lab.address("office1"))
        for rank, host in enumerate(["office1", "office2"])
    ]
    for text in ("round 1", "set GLOO_SOCKET_IFNAME"):
        assert all(line_with(rank, text) for rank in ranks)
