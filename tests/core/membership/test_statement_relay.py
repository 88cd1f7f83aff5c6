"""``StatementRelay``: gossiped statements go on once, together, and only if they are current."""

from p2pfl_torrent.core.membership.member_table import MemberTable
from p2pfl_torrent.core.membership.statement_relay import StatementRelay
from p2pfl_torrent.core.membership.statements import decode_batch, encode_batch
from p2pfl_torrent.overlay.pubsub.gossip import MAX_MESSAGE_DATA
from simulation.simulated_network import verify
from tests.core.member_network import SWARM
from tests.core.membership.test_membership_machine import record, suspicion


class Member:
    def __init__(self):
        self.table = MemberTable(SWARM, verify)
        self.relay = StatementRelay(self.table)

    def receive(self, sender, *statements):
        data = encode_batch(statements)
        self.table.merge(data)
        self.relay.add(data, sender)

    def sent(self):
        return [decode_batch(batch.data, SWARM) for batch in iter(self.relay.take_batch, None)]


def test_statements_that_arrive_apart_go_on_together_and_only_once():
    member = Member()
    member.receive("x", record("a"))
    member.receive("y", record("b"), record("a"))
    assert member.sent() == [[record("a"), record("b")]]
    member.receive("z", record("b"))
    assert member.sent() == []


def test_a_batch_names_the_peers_that_have_all_of_it():
    member = Member()
    member.receive("x", record("a"), record("b"))
    member.receive("y", record("a"))
    member.receive("b", record("a"))
    assert member.relay.take_batch().holders == {"x", "b"}


def test_a_statement_goes_on_although_a_synchronisation_has_brought_it_first():
    member = Member()
    member.table.merge(encode_batch([record("a")]))
    member.receive("x", record("a"))
    assert member.sent() == [[record("a")]]


def test_replaced_and_unverified_statements_do_not_go_on():
    member = Member()
    for incarnation in range(1, 100):
        member.receive("a", record("a", incarnation))
    member.receive("x", suspicion("stranger", "a", 99))
    assert member.sent() == [[record("a", 99)]]


def test_many_statements_are_divided_into_messages_that_gossip_accepts():
    member = Member()
    records = [record(f"member {number}") for number in range(500)]
    member.receive("x", *records)
    batches = member.sent()
    assert [each for batch in batches for each in batch] == records
    assert max(len(encode_batch(batch)) for batch in batches) <= MAX_MESSAGE_DATA
