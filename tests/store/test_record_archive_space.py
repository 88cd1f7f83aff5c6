"""A round that keeps growing does not fill the disk with its earlier versions."""

from contextlib import closing

from p2pfl_torrent.store.record_files import RecordArchive


def test_released_space_is_used_again(tmp_path):
    with closing(RecordArchive(tmp_path)) as archive:
        kept = archive.put(b"kept")
        for size in range(100, 25_600, 100):
            position = archive.put(bytes(size))
            assert archive.get(position) == bytes(size)
            archive.release(position)
        assert position < 2 * 25_600
        assert archive.get(kept) == b"kept"
