"""What a lead can and cannot learn of masked values."""

import json
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.value_sums import exact
from p2pfl_torrent.core.value_sums import messages as m
from tests.core.value_sums.sum_owners import PEERS, PLACE, Owner, all_messages, collected

DECLINED = m.Declined(is_final=False)


def unmask(total, owners, helpers):
    for position in helpers:
        total.add_pads(position, owners[position].answer(m.Unmask(PLACE, total.keys)))
    digits = total.unmasked()
    fields = owners[0].offer.fields
    return None if digits is None else exact.unpack(fields, exact.pack(fields, digits))


def test_enough_helpers_unmask_the_sum_of_all_owners():
    owners = [Owner(number) for number in range(4)]
    total = collected(owners)
    assert unmask(total, owners, [0, 3]) is None
    arrays = unmask(total, owners, [1])
    assert (arrays["n"], arrays["x"].tolist()) == (6, [2.0, -1.5])


def test_masks_differ_for_each_list_and_are_the_same_for_one():
    owners = [Owner(number) for number in range(4)]
    keys = tuple(owner.key for owner in owners)
    first, again, other = (owners[0].answer(m.Collect(PLACE, k)) for k in (keys, keys, keys[:3]))
    assert first == again
    words = [np.frombuffer(each.data, "<u4") for each in (first, other)]
    assert words[0].all()
    assert (words[0] != words[1]).all()


def test_a_member_helps_with_one_set_of_owners_also_after_a_restart():
    owners = [Owner(number) for number in range(4)]
    whole, part = collected(owners), collected(owners[:3])
    assert unmask(whole, owners, [0]) is None
    assert owners[0].bound == [tuple(PEERS)]
    assert owners[0].answer(m.Unmask(PLACE, part.keys)) == DECLINED
    owners[0] = Owner(0, seed=1, bound_to=tuple(PEERS))
    assert owners[0].answer(m.Unmask(PLACE, collected(owners[:3]).keys)) == DECLINED
    assert unmask(collected(owners), owners, [0, 1, 2])["n"] == 6


def test_a_list_that_would_not_hide_the_values_is_declined():
    owner, keys = Owner(0), tuple(Owner(number).key for number in range(4))
    forged = replace(keys[1], public_key=keys[2].public_key)
    lists = [(), keys[:2], keys[1:], keys[::-1], (*keys[:2], keys[1]), (keys[0], forged, keys[2])]
    for each in (*lists, (Owner(0, seed=1).key, *keys[1:])):
        assert owner.answer(m.Collect(PLACE, each)) == DECLINED
        assert owner.answer(m.Unmask(PLACE, each)) == DECLINED
    assert not owner.bound


def test_false_pads_are_left_out():
    owners = [Owner(number) for number in range(4)]
    total = collected(owners)
    total.add_pads(0, m.Pads((bytes(32),) * 4))
    assert unmask(total, owners, [1, 2]) is None
    assert unmask(total, owners, [3])["n"] == 6


def test_invalid_offers_values_and_results_are_violations():
    owner, (offer, _, _, result, values, *_) = Owner(1), all_messages()
    not_finite = replace(result, data=result.data[:8] + np.full(2, np.nan).tobytes())
    for request in (replace(offer, key=None), Owner(2).offer, not_finite):
        with pytest.raises(RemoteProtocolError):
            owner.answer(request)
    with pytest.raises(RemoteProtocolError):
        collected([Owner(k) for k in range(3)]).add(0, replace(values, data=values.data[4:]))
    with pytest.raises(RemoteProtocolError):
        m.decode_request(m.encode([1, PLACE, [["x", [300_000, 2], False]], {}]))
    with pytest.raises(RemoteProtocolError):
        m.decode_request(m.encode([6, PLACE, False, [["x", [2], False]], bytes(8), [], {}]))


def test_the_messages_are_those_of_the_vectors():
    vectors = json.loads((Path(__file__).parents[2] / "vectors" / "sums.json").read_text("utf-8"))
    encoded = {type(message).__name__: m.encode(message).hex() for message in all_messages()}
    assert encoded == vectors["messages"]
