"""Runs Ray's command line without Ray's API server: ``python -m testnet.ray_head start --head``.

That server requests the metadata addresses of three clouds and sends a usage report, even with
``--disable-usage-stats`` and ``--include-dashboard=false``. No option of Ray leaves it out, and
actors do not need it.
"""

import sys
from importlib import import_module


def main() -> None:
    """Run Ray's command, or exit if this version of Ray starts its API server in another way."""
    node = import_module("ray._private.node").Node
    if not hasattr(node, "start_api_server"):
        sys.exit(
            "The testnet cannot keep this version of Ray from contacting the internet: start a "
            "cluster yourself, and name it in RAY_ADDRESS."
        )
    node.start_api_server = lambda *_, **__: None
    import_module("ray.scripts.scripts").main()


if __name__ == "__main__":
    main()
