"""Benchmarks that print tables and write JSON. They may import `p2pfl_torrent` and `testnet`."""

import p2pfl_torrent.overlay  # noqa: F401 - libp2p cannot be imported before it
