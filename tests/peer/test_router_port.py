"""The router's port is renewed and closed. ``tests/sites`` has a router that speaks UPnP."""

from __future__ import annotations

import pytest
import trio

from p2pfl_torrent.overlay.port_mapping import LEASE_SECONDS, PortMappingError
from p2pfl_torrent.overlay.route import Endpoint
from p2pfl_torrent.peer import router_port
from p2pfl_torrent.peer.router_port import RENEW_INTERVAL, open_router_port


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
    monkeypatch.setattr(router_port, "PortMapping", lambda ports: router)
    with pytest.warns(UserWarning, match="no port was opened, since the router is off"):
        async with open_router_port(["/ip4/198.19.0.75/tcp/4001"], announced.append):
            await trio.sleep(4.5 * RENEW_INTERVAL)
    assert announced == ["/ip4/198.18.0.21/tcp/4001", "/ip4/198.18.0.22/tcp/4001"]
    assert router.is_closed
