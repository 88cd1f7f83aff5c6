"""Which temporary state directories a new peer takes, and which it deletes."""

import os
import time

from p2pfl_torrent.store.temporary_state import KEPT_SECONDS, TemporaryState, make_lasting


def in_use(command):
    state = TemporaryState.create()
    state.set_command(command)
    return state


def leftover(command, age=0):
    state = in_use(command)
    state.release()
    make_old(state.path, age)
    return state.path


def make_old(directory, age):
    for path in directory.iterdir():
        os.utime(path, (time.time() - age,) * 2)


def taken_by(command):
    new = in_use(command)
    found = new.take_leftovers(command)
    new.delete()
    for each in found:
        each.release()
    return {each.path for each in found}


def test_a_peer_takes_only_the_free_directories_of_its_command():
    running = in_use("ours")
    ours = leftover("ours")
    others = [leftover("theirs"), leftover("")]

    assert taken_by("ours") == {ours}
    assert taken_by("") == set()
    assert all(path.exists() for path in (running.path, *others))
    running.delete()


def test_leftovers_go_after_a_week_unless_they_are_in_use():
    running = in_use("theirs")
    make_old(running.path, KEPT_SECONDS + 60)
    recent = leftover("theirs", KEPT_SECONDS - 60)
    continued = leftover("", KEPT_SECONDS + 60)
    make_lasting(continued)
    for command in ("ours", "theirs", ""):
        leftover(command, KEPT_SECONDS + 60)

    assert taken_by("ours") == set()
    assert set(running.path.parent.iterdir()) == {running.path, recent, continued}
    running.delete()
