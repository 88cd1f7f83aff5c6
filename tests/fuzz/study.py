"""Decoders of sums, agreements and the record, for ``decoders``. What decodes is also handled."""

from contextlib import suppress

from msgspec.structs import replace

from p2pfl_torrent import PeerConfig, SumError
from p2pfl_torrent.core.agreement import messages as agreement
from p2pfl_torrent.core.agreement.combining import check_offers, combine
from p2pfl_torrent.core.agreement.names import Unions
from p2pfl_torrent.core.record import earlier_runs
from p2pfl_torrent.core.record.history import read_history
from p2pfl_torrent.core.value_sums import messages as m
from p2pfl_torrent.core.value_sums.exact import to_digits
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.agreement.collecting import result_alone
from p2pfl_torrent.peer.agreement.site_input import SiteInput
from p2pfl_torrent.peer.agreement.site_result import check_fit, review
from tests.core.record import signed_runs
from tests.core.value_sums.sum_owners import Owner, all_messages, collected

SUM_MESSAGES = tuple(map(m.encode, all_messages()))


def sum_request(data: bytes) -> None:
    Owner(1).answer(m.decode_request(data))


def sum_response(data: bytes) -> None:
    response, total = m.decode_response(data), collected([Owner(k) for k in range(3)])
    if isinstance(response, m.Values):
        total.add(0, response)
    elif isinstance(response, m.Pads):
        for holder in range(3):
            total.add_pads(holder, response)
    total.unmasked()


def record_message(data: bytes) -> None:
    signed_runs.receive(signed_runs.record_of(signed_runs.RUN[0]), data)


LINK, EARLIER = earlier_runs.close_record(signed_runs.GENESIS, signed_runs.RUN, 3, bytes(32))


def earlier_record(data: bytes) -> None:
    link = replace(LINK, record=earlier_runs.digest_of(data))
    for record in earlier_runs.follow_chain(link, {link.record: data}.get):
        read_history(record.genesis, record.entries, link.round, b"", verify)


OWN = SiteInput({"classes": ["a", 1, 0.5]}, {"n": 2}, {"x": [1, 2], "y": [0, 1]}, "y")
OFFER = agreement.Offer(OWN.form, OWN.names, 2, b"", None, (), bytes(32))
STATUS = agreement.Status(True, False, False)
AGREEMENT_REQUESTS = (
    agreement.Ask(STATUS, ("/ip4/127.0.0.1/tcp/1",)),
    agreement.Begin(),
    agreement.Collect((m.Key("a", bytes(32), bytes(64)),)),
    agreement.Unmask(()),
    agreement.Abort("why"),
    agreement.Fetch(),
)
AGREEMENT_RESPONSES = (
    agreement.Present(STATUS, {"a": ("/ip4/127.0.0.1/tcp/1",)}),
    OFFER,
    result_alone("a", OWN),
    agreement.Declined(),
)
CONFIG = PeerConfig()


def agreement_response(data: bytes) -> None:
    response = agreement.decode_response(data)
    with suppress(SumError):
        if isinstance(response, agreement.Offer):
            offers = {"a": response, "b": OFFER}
            check_offers(offers)
            unions = Unions()
            unions.add(response.names)
            combine(offers, to_digits(OWN.values), unions, b"")
        elif isinstance(response, agreement.Result):
            check_fit(OWN, response)
            list(review(CONFIG, OWN, response))


DECODERS = {
    "agreement_request": (
        agreement.decode_request,
        tuple(map(agreement.encode, AGREEMENT_REQUESTS)),
    ),
    "agreement_response": (agreement_response, tuple(map(agreement.encode, AGREEMENT_RESPONSES))),
    "earlier_request": (
        earlier_runs.decode_request,
        (earlier_runs.encode_request(LINK.record, 0),),
    ),
    "earlier_record": (earlier_record, (EARLIER,)),
    "values_request": (sum_request, SUM_MESSAGES[:4]),
    "values_response": (sum_response, SUM_MESSAGES[3:]),
    "record_message": (record_message, tuple(signed_runs.MESSAGES)),
}
