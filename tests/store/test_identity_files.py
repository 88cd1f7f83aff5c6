"""Only another key stops a site; damage to the record of its PeerId does not."""

import pytest

from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.database import DATABASE_NAME
from p2pfl_torrent.store.identity_files import bind_to_key

PEER = "12D3KooWGQmdpzHXCqLno4mMxWXKNFQHASBeF99gTm2JR8Vu5Bdc"
OTHER = "12D3KooWHnJ3HwubEpcq4jzYavvQZTdyJybDpLrbpSUejdYgWXoM"


@pytest.fixture
def key_file(tmp_path):
    """The key of a run that has begun."""
    bind_to_key(tmp_path / "identity.key", PEER)
    (tmp_path / DATABASE_NAME).touch()
    return tmp_path / "identity.key"


def test_another_key_is_refused(key_file):
    with pytest.raises(StoreError, match="is damaged or has been replaced"):
        bind_to_key(key_file, OTHER)


@pytest.mark.parametrize("damage", ["cut", "zeroed", "flipped"])
def test_a_damaged_record_is_written_again(key_file, damage):
    record = key_file.with_name("peer-id.txt")
    whole = record.read_bytes()
    for index in range(len(PEER)):
        rest = {
            "cut": b"",
            "zeroed": bytes(len(whole) - index),
            "flipped": bytes([whole[index] ^ 0x10]) + whole[index + 1 :],
        }
        record.write_bytes(whole[:index] + rest[damage])
        bind_to_key(key_file, PEER)
        assert record.read_bytes() == whole
