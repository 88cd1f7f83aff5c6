"""The bytes of docs/specs/agreement.md. A change that breaks them needs a new protocol id."""

import json
from pathlib import Path

import numpy as np

from p2pfl_torrent.core.agreement import messages
from p2pfl_torrent.core.agreement.combining import combine
from p2pfl_torrent.core.agreement.meeting_terms import meeting_terms
from p2pfl_torrent.core.agreement.names import Unions
from p2pfl_torrent.core.terms.admission_terms import OPEN_ADMISSION
from p2pfl_torrent.core.terms.genesis import encode_terms
from p2pfl_torrent.core.value_sums.exact import to_digits
from p2pfl_torrent.store.stored_agreement import load_agreement

VECTORS = json.loads((Path(__file__).parents[2] / "vectors" / "agreement.json").read_bytes())


def test_messages_keep_their_encoding():
    decoders = {"requests": messages.decode_request, "responses": messages.decode_response}
    for side, decode in decoders.items():
        for kind, text in VECTORS[side].items():
            message = decode(bytes.fromhex(text))
            assert (type(message).__name__, messages.encode(message).hex()) == (kind, text)


def test_the_meeting_of_an_open_swarm_keeps_its_terms():
    assert encode_terms(meeting_terms("swarm", OPEN_ADMISSION)).decode() == VECTORS["meeting"]


def test_two_equal_offers_give_the_stored_result(tmp_path):
    offer = messages.decode_response(bytes.fromhex(VECTORS["responses"]["Offer"]))
    unions = Unions()
    unions.add(offer.names)
    total = 2 * to_digits(np.array(VECTORS["values"]))
    result = combine({"a": offer, "b": offer}, total, unions, bytes(32))
    (tmp_path / "agreement.bin").write_bytes(bytes.fromhex(VECTORS["file"]))
    assert load_agreement(tmp_path) == result
    assert result.digest == VECTORS["digest"]
