"""Which temporary state directories a new peer finds and takes, and which it deletes."""

import os
import sys
import time

import pytest

from p2pfl_torrent.store.temporary_state import (
    COMMAND,
    KEPT_SECONDS,
    Origin,
    TemporaryState,
    make_lasting,
)
from p2pfl_torrent.system.files import try_lock

ORIGIN = Origin(1, "train.py", (), "task", "", ())


def in_use(origin=ORIGIN):
    state = TemporaryState.create()
    state.set_origin(origin)
    return state


def leftover(origin=ORIGIN, age=0):
    state = in_use(origin)
    state.release()
    make_old(state.path, age)
    return state.path


def make_old(directory, age):
    for path in directory.iterdir():
        os.utime(path, (time.time() - age,) * 2)


def find_others():
    new = TemporaryState.create()
    found = new.find_others()
    new.delete()
    return {each.path: each for each in found}


def test_a_peer_takes_only_a_free_directory_that_has_not_changed():
    running = in_use()
    left = leftover()
    unusable = [leftover(None), leftover()]
    (unusable[1] / COMMAND).write_text("0f" * 32)  # as an earlier release wrote it

    found = find_others()

    assert {path: each.is_left for path, each in found.items()} == {running.path: False, left: True}
    assert all(path.exists() for path in unusable)
    assert TemporaryState.take(found[running.path]) is None
    taken = TemporaryState.take(found[left])
    taken.give_up()
    taken.release()
    assert TemporaryState.take(found[left]) is None
    running.delete()


def test_leftovers_go_after_a_week_unless_they_are_in_use():
    running = in_use()
    make_old(running.path, KEPT_SECONDS + 60)
    recent = leftover(age=KEPT_SECONDS - 60)
    continued = leftover(None, KEPT_SECONDS + 60)
    make_lasting(continued)
    for origin in (ORIGIN, None):
        leftover(origin, KEPT_SECONDS + 60)

    assert find_others().keys() == {running.path, recent}
    assert set(running.path.parent.iterdir()) == {running.path, recent, continued}
    running.delete()


@pytest.mark.skipif(sys.platform == "win32", reason="Windows locks no directories")
def test_a_cleaner_cannot_lock_a_directory_that_is_in_use():
    running = in_use()
    descriptor = os.open(running.path, os.O_RDONLY)
    assert not try_lock(descriptor)
    running.release()
    assert try_lock(descriptor)
    os.close(descriptor)
