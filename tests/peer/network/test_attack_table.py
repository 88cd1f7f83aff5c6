"""Tries each attack in the table of the threat model on a running swarm, which must lose nothing.

The same three peers are attacked throughout. They and the attacker run in processes of their own.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from benchmarks.attacks.attack_table import ATTACKS
from benchmarks.harness.child_process import ChildProcess

pytestmark = [pytest.mark.slow, pytest.mark.quiet]  # test_attacks.py has the fast ones

MEMORY = 150e6  # bytes that all attacks together may cost three peers at any moment
ATTACK_SECONDS = 1.0  # seconds that each attack lasts; it is repeated if it ends sooner
TEST_TIMEOUT = 100.0  # seconds for any step, also on a busy machine
HAVE_FOUND_FAULTS = (
    "3000 streams",
    "a message whose sender has 250 kB",
    "a flood of messages",
    "a flood of manifests",
)


class AttackedSwarm:
    """Three peers that exchange rounds all the time, and an attacker."""

    def __init__(self, victims: ChildProcess, attacker: ChildProcess) -> None:
        self._victims = victims
        self._attacker = attacker
        self.first = self._read_state()

    def _read_state(self) -> dict[str, Any]:
        self._victims.send_line("look")
        return self._victims.wait_for("rounds")

    async def read_state(self) -> dict[str, Any]:
        return await trio.to_thread.run_sync(self._read_state)

    async def two_more_rounds(self) -> None:
        """Wait until a round has before and ended; check that no data and no edge was lost."""
        before = (await self.read_state())["rounds"]
        with trio.fail_after(TEST_TIMEOUT):
            while (now := await self.read_state())["rounds"] < before + 2:
                assert now["spoilt"] == now["parted"] == []
                assert now["peak"] < self.first["peak"] + MEMORY
                await trio.sleep(0.02)

    def begin(self, name: str, seconds: float = ATTACK_SECONDS) -> None:
        self._attacker.send_line(f"attack {seconds} {name}")

    async def end(self) -> None:
        """Wait for the end of the attack; FleetError if the attacker has a bug."""
        await trio.to_thread.run_sync(self._attacker.wait_for, "cpu")


@contextmanager
def attacked_swarm(folder: Path, admission: str) -> Iterator[AttackedSwarm]:
    with ExitStack() as stack:

        def process(*words: str) -> ChildProcess:
            errors = stack.enter_context((folder / words[0]).open("w+b"))
            made = ChildProcess(
                words[0], ["-m", f"benchmarks.attacks.{words[0]}", *words[1:]], errors
            )
            stack.callback(made.end)
            return made

        victims = process("victims", "32", "0.05", admission)
        about = victims.wait_for("address")
        attacker = process("attacker", about["address"], about["swarm"], str(about["chunks"]))
        attacker.wait_for("ready")
        yield AttackedSwarm(victims, attacker)


@pytest.fixture(scope="module")
def attacked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AttackedSwarm]:
    """An open swarm, in which the attacker can do what a holder of the secret can."""
    with attacked_swarm(tmp_path_factory.mktemp("attacks"), "open") as swarm:
        yield swarm


@pytest.mark.real_time
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.first_level] if name in HAVE_FOUND_FAULTS else [])
        for name in ATTACKS
    ],
)
async def test_a_running_swarm_survives_an_attack(name: str, attacked: AttackedSwarm) -> None:
    attacked.begin(name)
    await attacked.two_more_rounds()
    await attacked.end()
    await attacked.two_more_rounds()


@pytest.mark.real_time
async def test_no_tasks_are_left_over(attacked: AttackedSwarm) -> None:
    with trio.fail_after(TEST_TIMEOUT):
        while (await attacked.read_state())["tasks"] > attacked.first["tasks"] + 10:  # noqa: ASYNC110
            await trio.sleep(0.2)


@pytest.mark.real_time
async def test_no_attack_of_a_stranger_reaches_a_default_swarm(tmp_path: Path) -> None:
    with attacked_swarm(tmp_path, "secret") as swarm:
        for name in ATTACKS:
            swarm.begin(name, 0.3)
            await swarm.two_more_rounds()
            assert (await swarm.read_state())["strangers"] == 0, name
            await swarm.end()
