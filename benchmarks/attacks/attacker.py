"""A process that attacks a peer, or only uses CPU time.

    python -m benchmarks.attacks.attacker ADDRESS SWARM CHUNKS

For a line ``attack SECONDS NAME`` on standard input it repeats an attack for some time; for ``burn
SECONDS CPU`` it uses so many seconds of CPU time, evenly. It answers with the CPU time and the time
that this took.
"""

import sys
import time

import trio

from benchmarks.attacks.attack_table import ATTACKS
from benchmarks.attacks.protocol_attacks import run_attack
from benchmarks.attacks.stock_attacks import Target
from benchmarks.swarm_member import next_line
from benchmarks.systems.child import cpu_seconds, print_json
from p2pfl_torrent.core.transfer.messages import PROTOCOL_ID

PAUSE = 0.02  # seconds between two attacks, since some end at once
SLICE = 0.01  # seconds of CPU time at a time


def target_of(address: str, swarm: str, chunks: int) -> Target:
    """Return what anybody can find out about a peer."""
    topic = f"/p2pfl-torrent/{swarm[:32]}/manifests"
    return Target(address, topic, PROTOCOL_ID, bytes.fromhex(swarm), chunks)


async def attack(name: str, target: Target, seconds: float) -> None:
    """Repeat an attack until the time is over."""
    with trio.move_on_after(seconds):
        while True:
            await run_attack(ATTACKS[name], target)
            await trio.sleep(PAUSE)


def burn(seconds: float, cpu: float) -> None:
    """Use CPU time evenly over some seconds."""
    began, used = time.monotonic(), cpu_seconds()
    while (passed := time.monotonic() - began) < seconds:
        if cpu_seconds() - used < cpu * passed / seconds:
            until = time.monotonic() + SLICE
            while time.monotonic() < until:
                pass
        else:
            time.sleep(SLICE)


async def main(target: Target) -> None:
    """Run the commands on standard input."""
    print_json(ready=True)
    while line := (await next_line()).strip():
        what, seconds, rest = line.split(maxsplit=2)
        began, used = time.monotonic(), cpu_seconds()
        if what == "attack":
            await attack(rest, target, float(seconds))
        else:
            burn(float(seconds), float(rest))
        print_json(cpu=cpu_seconds() - used, seconds=time.monotonic() - began)


if __name__ == "__main__":
    trio.run(main, target_of(sys.argv[1], sys.argv[2], int(sys.argv[3])))
