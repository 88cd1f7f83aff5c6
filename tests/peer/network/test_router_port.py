"""The router's port is renewed and closed. ``tests/sites`` has a router that speaks UPnP."""

from types import SimpleNamespace

import pytest
import trio

from p2pfl_torrent.overlay.connection_path import Endpoint
from p2pfl_torrent.overlay.reach.nat_traversal import open_nat_traversal
from p2pfl_torrent.overlay.reach.port_mapping import LEASE_SECONDS, PortMappingError
from p2pfl_torrent.overlay.reach.reachability_check import Verdict
from p2pfl_torrent.peer.node import ports
from p2pfl_torrent.peer.node.ports import RENEW_INTERVAL, open_router_port
from tests.overlay.hosts import a_host


class ChangingRouter:
    """Is off at first, fails once more later, and gets another public address."""

    def __init__(self) -> None:
        self.answers = [None, "198.18.0.21", "198.18.0.21", None, "198.18.0.22"]
        self.is_closed = False

    async def renew(self) -> Endpoint:
        if (ip := self.answers.pop(0)) is None:
            raise PortMappingError("the router is off")
        return ip, 4001

    async def close(self) -> None:
        self.is_closed = True


async def test_each_new_public_address_is_announced(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.abc.Clock
) -> None:
    assert 2 * RENEW_INTERVAL < LEASE_SECONDS
    router, announced = ChangingRouter(), []
    monkeypatch.setattr(ports, "PortMapping", lambda ports: router)
    with pytest.warns(UserWarning, match="no port was opened, since the router is off"):
        async with open_router_port(["/ip4/198.19.0.75/tcp/4001"], announced.append):
            await trio.sleep(4.5 * RENEW_INTERVAL)
    assert announced == ["/ip4/198.18.0.21/tcp/4001", "/ip4/198.18.0.22/tcp/4001"]
    assert router.is_closed


async def test_the_old_address_of_a_router_is_no_longer_announced() -> None:
    old, new = "/ip4/198.18.0.21/tcp/4001", "/ip4/198.18.0.22/tcp/4001"
    async with a_host() as host, open_nat_traversal(host, {}) as traversal:
        traversal.set_forwarded_address(old)
        traversal.verdict = Verdict("open", old)
        traversal.set_forwarded_address(new)
        assert traversal.addrs == (f"{new}/p2p/{host.peer_id}",)


@pytest.mark.parametrize("external", ["", "0.0.0.0", "100.64.7.7"])
async def test_a_router_without_a_public_address_is_explained(external: str, monkeypatch) -> None:
    router = SimpleNamespace(lanaddr="198.19.0.75", externalipaddress=lambda: external)
    monkeypatch.setattr(ports.PortMapping, "_find_router", lambda _: router)
    with pytest.warns(UserWarning, match="has no public address: .* such as a carrier's"):
        async with open_router_port(["/ip4/198.19.0.75/tcp/4001"], print):
            pass
