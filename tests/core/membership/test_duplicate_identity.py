"""Two processes with one key both notice it, and a restarted process is no duplicate."""

from p2pfl_torrent.core.membership.membership_effects import DuplicateIdentity
from p2pfl_torrent.core.membership.membership_machine import Membership
from p2pfl_torrent.core.membership.own_record import MAX_FOREIGN_RECORDS
from p2pfl_torrent.core.membership.statements import Farewell
from tests.core.membership.test_membership_machine import B, new_machine


def detects_duplicate(receiver: Membership, sender: Membership) -> bool:
    """Deliver the sender's record, and return whether the receiver reports a duplicate."""
    effects = receiver.receive_statements(sender.record(), B, 0.0)
    return any(isinstance(effect, DuplicateIdentity) for effect in effects)


def leaver_and_copy() -> tuple[Membership, Membership]:
    """A process that has detected its copy and left, and the copy, which has received nothing."""
    leaver, copy = new_machine(), new_machine()
    for count in range(1, MAX_FOREIGN_RECORDS + 1):
        copy.moved([f"/ip4/127.0.0.2/tcp/{count}"])
        copy.set_ready(1)
        assert detects_duplicate(leaver, copy) == (count == MAX_FOREIGN_RECORDS)
    leaver.farewell = Farewell.ERROR
    leaver.leave()
    return leaver, copy


def test_a_copy_is_reported_once_although_the_other_process_has_left() -> None:
    leaver, copy = leaver_and_copy()
    assert detects_duplicate(copy, leaver)
    for _ in range(MAX_FOREIGN_RECORDS):
        assert not detects_duplicate(leaver, copy)
        assert not detects_duplicate(copy, leaver)


def test_a_process_that_starts_afterwards_is_no_duplicate() -> None:
    leaver, _ = leaver_and_copy()
    assert not detects_duplicate(new_machine(), leaver)
