"""Decoders of sums of values and the record, for ``decoders``. What decodes is also handled."""

from __future__ import annotations

from msgspec.structs import replace

from p2pfl_torrent.core.record import earlier_runs
from p2pfl_torrent.core.record.history import read_history
from p2pfl_torrent.core.value_sums import messages as m
from p2pfl_torrent.overlay.identity import verify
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


DECODERS = {
    "earlier_request": (
        earlier_runs.decode_request,
        (earlier_runs.encode_request(LINK.record, 0),),
    ),
    "earlier_record": (earlier_record, (EARLIER,)),
    "values_request": (sum_request, SUM_MESSAGES[:4]),
    "values_response": (sum_response, SUM_MESSAGES[3:]),
    "record_message": (record_message, tuple(signed_runs.MESSAGES)),
}
