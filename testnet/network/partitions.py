"""Partitions: blackhole routes at both ends."""

from collections.abc import Collection, Mapping, Sequence

from testnet.network.command import batch, run_command


def set_blocked_nodes(
    node: str,
    others: Collection[str],
    addresses: Mapping[str, str],
    enter: Mapping[str, Sequence[str]],
) -> None:
    """Block all traffic between a node and these others, and allow it with all other nodes.

    If this is interrupted, calling it again for the same node repairs everything, because the
    node's own routes are the first to be added and the last to be deleted.

    Args:
        addresses: of all nodes.
        enter: for each node, the words that run a command in its network.

    Raises:
        BackendError: the system refused.
    """
    before = _blocked(enter[node])
    own_address = addresses[node]
    closed = {name: address for name, address in addresses.items() if name in others}
    opened = {
        name: address
        for name, address in addresses.items()
        if address in before and name not in others
    }
    batch(
        "ip", enter[node], [f"route replace {_blackhole(address)}" for address in closed.values()]
    )
    for name in closed:
        batch("ip", enter[name], [f"route replace {_blackhole(own_address)}"])
    for name in opened:
        if own_address in _blocked(enter[name]):
            batch("ip", enter[name], [f"route del {_blackhole(own_address)}"])
    batch("ip", enter[node], [f"route del {_blackhole(address)}" for address in opened.values()])


def parse_blackholes(shown: str) -> set[str]:
    """Return the addresses in the output of ``ip route show type blackhole``."""
    return {words[1] for line in shown.splitlines() if len(words := line.split()) > 1}


def _blocked(enter: Sequence[str]) -> set[str]:
    return parse_blackholes(run_command([*enter, "ip", "-4", "route", "show", "type", "blackhole"]))


def _blackhole(address: str) -> str:
    return f"blackhole {address}/32"
