"""Small update registries for tests, with held chunks as text such as "##......."."""

from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import Manifest
from p2pfl_torrent.core.transfer.update_registry import UpdateRegistry
from tests.core.swarm_world import World

WORLD = World("abcd", edges=[])


def bits(text: str) -> Bitfield:
    field = Bitfield(len(text))
    for index, mark in enumerate(text):
        if mark == "#":
            field.add(index)
    return field


def update(round: int, owner: str = "a", salt: str = "") -> Manifest:
    return WORLD.update(owner, round, salt=salt)


def make_registry(*held: tuple[Manifest, str], critical_share: float = 0.3) -> UpdateRegistry:
    made = UpdateRegistry(9, critical_share)
    for manifest, chunks in held:
        assert made.record_header(manifest.signed) is None
        made.add(manifest, bits(chunks))
    return made
