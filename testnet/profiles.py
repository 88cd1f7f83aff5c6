"""Loads device profiles: those of ``data/profiles.toml`` and those in a fleet's file."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any

import msgspec

from p2pfl_torrent.core.errors import quoted
from p2pfl_torrent.core.parsing import quantities
from p2pfl_torrent.wording import suggest
from testnet import sites
from testnet.plans.fleet_schema import key_error, one_of, quantity, read_table, read_toml
from testnet.plans.plan import LinkShape
from testnet.testnet_errors import DescriptionError

FILE = Path(__file__).with_name("data") / "profiles.toml"

LEAST_RATE, MOST_RATE = 1e3, 1e12  # bit/s: the minimum of htb; more than any link has
LEAST_CPUS, MOST_CPUS = 0.01, 4096.0  # the kernel's smallest quota; more cores than machines have
LEAST_MEMORY, MOST_MEMORY = 2.0**24, 2.0**50  # Python needs more; more must be a typing error
LEAST_DISK = 2.0**20  # for the database of an empty state directory
MOST_DELAY = 60.0  # seconds: longer delays are outages
MOST_WORK = 7 * 86400.0  # seconds of a step or a round
MOST_LOSS = 0.99  # losing all packets is a partition

WorkTime = Annotated[float, quantity(quantities.TIME, 0.0, MOST_WORK)]
Rate = Annotated[float, quantity(quantities.RATE, LEAST_RATE, MOST_RATE)]


class ProfileTable(msgspec.Struct, frozen=True):
    """The keys of a profile in a file. A missing one is taken from the profile ``like``."""

    like: str | None = None
    cpus: Annotated[float, quantity(quantities.NUMBER, LEAST_CPUS, MOST_CPUS)] | None = None
    memory: Annotated[float, quantity(quantities.SIZE, LEAST_MEMORY, MOST_MEMORY)] | None = None
    up: Rate | None = None
    down: Rate | None = None
    delay: Annotated[float, quantity(quantities.TIME, 0.0, MOST_DELAY)] | None = None
    loss: Annotated[float, quantity(quantities.SHARE, 0.0, MOST_LOSS)] | None = None
    gpu: Annotated[float, quantity(quantities.SHARE, 0.0, 1.0)] | None = None
    disk: Annotated[float, quantity(quantities.SIZE, LEAST_DISK, MOST_MEMORY)] | None = None
    site: Annotated[str, one_of(("", *sites.KINDS))] | None = None
    step_time: WorkTime | None = None
    round_time: WorkTime | None = None


@dataclass(frozen=True, slots=True)
class Profile:
    """The resources of a kind of device; None is unlimited.

    Attributes:
        cpus: cores.
        memory, disk: bytes, of the process and of its state directory.
        up, down: bit/s.
        delay: seconds that a packet takes between the device and the network, each way.
        loss: share of packets lost there, each way, from 0 to 1.
        gpu: share of one GPU, from 0 to 1.
        site: the kind of NAT or firewall that the device is behind; "" for none.
        step_time, round_time: replace those of the fleet, as there not part of ``repr``.
    """

    cpus: float | None = None
    memory: int | None = None
    up: float | None = None
    down: float | None = None
    delay: float = 0.0
    loss: float = 0.0
    gpu: float = 0.0
    disk: int | None = None
    site: str = ""
    step_time: float | None = field(default=None, repr=False)
    round_time: float | None = field(default=None, repr=False)

    @property
    def link(self) -> LinkShape:
        """Return the link of such a device."""
        return LinkShape(self.up, self.down, self.delay, self.loss)


def load(own: Mapping[str, Any]) -> dict[str, Profile]:
    """Return the package's profiles and those of a fleet, which may replace them.

    Args:
        own: the tables under ``[profiles]``.

    Raises:
        DescriptionError: a profile is wrong; the message names its key.
    """
    package = {
        name: _applied(read_table(raw, name, ProfileTable), Profile())
        for name, raw in read_toml(FILE).items()
    }
    return {name: _profile(name, own, package, ()) for name in {**package, **own}}


def _profile(
    name: str, own: Mapping[str, Any], package: Mapping[str, Profile], above: tuple[str, ...]
) -> Profile:
    """Return a profile, based on the one that its key ``like`` names.

    Args:
        above: profiles that are based on this one, directly or not.
    """
    if name not in own or name in above[-1:]:
        return package[name]  # a fleet's raspberry_pi may be based on the package's
    table = read_table(own[name], f"profiles.{name}", ProfileTable)
    base = Profile()
    if (other := table.like) is not None:
        key = f"profiles.{name}.like"
        if other not in own and other not in package:
            raise key_error(key, f"is {quoted(other)}: {suggest(other, [*package, *own])}")
        if other in above or (other == name and name not in package):
            raise key_error(key, f"is {quoted(other)}, which is itself based on {name}")
        base = _profile(other, own, package, (*above, name))
    return _applied(table, base)


def _applied(table: ProfileTable, base: Profile) -> Profile:
    values = msgspec.structs.asdict(table)
    given = {key: value for key, value in values.items() if value is not None and key != "like"}
    whole_bytes = {key: round(given[key]) for key in ("memory", "disk") if key in given}
    return replace(base, **given | whole_bytes)


def look_up(name: str, profiles: Mapping[str, Profile], key: str) -> Profile:
    """Return a profile by name.

    Raises:
        DescriptionError: the name is unknown; the message names the key that used it.
    """
    if name not in profiles:
        raise DescriptionError(
            f"{key} is neither a device of the package nor in [profiles]: {suggest(name, profiles)}"
        )
    return profiles[name]
