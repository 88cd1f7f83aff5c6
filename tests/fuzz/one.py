"""Fuzzes one decoder in this process, guided by the branches it takes. Started by ``__main__``.

python -m tests.fuzz.one NAME [options and folders of libFuzzer]
"""

import sys

import atheris
import trio

with atheris.instrument_imports(include=["p2pfl_torrent"]):
    from tests.fuzz.decoders import DECODERS


async def fuzz(name: str, options: list[str]) -> None:
    """Fuzzes until the process ends. It runs in trio because some decoders read trio's clock."""
    atheris.Setup([sys.argv[0], *options], DECODERS[name])
    atheris.Fuzz()


if __name__ == "__main__":
    trio.run(fuzz, sys.argv[1], sys.argv[2:])
