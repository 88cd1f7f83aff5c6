"""Which block is requested next, and from which holder."""

import math
import random

import pytest

from p2pfl_torrent.core.errors import RemoteProtocolError
from p2pfl_torrent.core.model.chunking import ChunkLayout, Layout
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.model.update_id import UpdateId
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.transfer.bitfield import Bitfield
from p2pfl_torrent.core.transfer.manifest import HASH_BYTES, make_manifest
from p2pfl_torrent.core.transfer.messages import (
    MAX_REQUEST_BYTES,
    REJECT_BUSY,
    REJECT_MISSING,
    REJECT_TRY_OTHERS,
)
from p2pfl_torrent.core.transfer.picker import Picker, PickerPolicy
from tests.core.picker_invariants import check_picker
from tests.core.picker_pictures import (
    BLOCK,
    Scene,
    holder_rate,
    layout_of,
    manifest_of,
    num_holders,
    picker,
)

P0, P1, P2 = PeerId("p0"), PeerId("p1"), PeerId("p2")

# --- which round ---------------------------------------------------------------------------------


def next_round(scene: Scene, blocks: str) -> UpdateId:
    """Add an update of the next round, which only the holder ``q`` has."""
    sizes = [int(count) for count in blocks]
    manifest = manifest_of("ahead", sizes, list(range(len(sizes))), round=2)
    scene.picker.add_update(manifest)
    scene.manifests.append(manifest)
    scene.holder("q", "*" * len(sizes), len(scene.manifests) - 1)
    return manifest.update


def test_the_current_round_comes_before_rarer_chunks_of_the_next() -> None:
    scene = picker("2222", active_requests=1)
    scene.picker.start_round(1)
    later = next_round(scene, "1111")
    scene.holder("q", "****")
    asked: list[bool] = []
    for _ in range(8):
        asked.extend(request.update == later for request in scene.ask("q"))
        scene.answer(scene.waiting["q"][0])
    assert asked == [False] * 4 + [True] * 4


def test_the_current_round_comes_before_partial_chunks_of_the_next() -> None:
    scene = picker("00", pending_chunks=2, active_requests=1)
    scene.picker.start_round(1)
    later = next_round(scene, "99")
    [ahead] = scene.ask("q")
    assert ahead.update == later
    scene.holder("q", "**")  # it has received these chunks meanwhile
    scene.answer(ahead)
    assert scene.take("q", 2) in ("01", "10")
    assert [request.update for request in scene.ask("q")] == [later]


def test_the_next_round_becomes_the_current_one() -> None:
    scene = picker("2222", active_requests=1)
    scene.picker.start_round(1)
    later = next_round(scene, "1111")
    scene.holder("q", "****")
    scene.picker.start_round(2)
    check_picker(scene.picker)
    assert [request.update for request in scene.ask("q")] == [later]


# --- partial chunks ------------------------------------------------------------------------------


def test_partial_chunks_are_completed_first() -> None:
    scene = picker("222", blocks="444", active_requests=1)
    chunk = scene.ask("p0")[0].chunk
    for _ in range(3):
        scene.answer(scene.waiting["p0"][0], 1.0)
        assert scene.ask("p0")[0].chunk == chunk
    assert scene.states().count("+") == 1


def test_a_second_holder_helps_to_complete_a_chunk() -> None:
    scene = picker("222", blocks="444", active_requests=1)
    first, second = scene.ask("p0")[0], scene.ask("p1")[0]
    assert first.chunk == second.chunk
    assert not set(first.blocks) & set(second.blocks)


def test_partial_chunks_are_limited_but_no_holder_is_left_idle() -> None:
    scene = picker("1" * 9, blocks="1" * 9, pending_chunks=2)
    assert len(scene.ask("p0")) == 2
    scene.holder("q", "*" * 9)
    assert len(scene.ask("q")) == 1


def test_partial_chunks_without_a_holder_do_not_count() -> None:
    scene = picker("0" * 8, blocks="9" * 8, pending_chunks=2, active_requests=4)
    scene.holder("gone", "**      ")
    for request in scene.ask("gone"):
        if request.block % 2:
            scene.answer(request)
    scene.picker.remove_holder(PeerId("gone"))
    scene.holder("p0", "  ******", rate=1e6)
    begun = {request.chunk for request in scene.ask("p0")}
    assert begun
    assert begun <= {2, 3, 4, 5, 6, 7}


def test_restored_blocks_are_not_requested() -> None:
    made = Picker(layout=layout_of(2), policy=PickerPolicy(), rng=random.Random(0))
    manifest = manifest_of("owner", [3, 2], [0, 1])
    some, done = Bitfield(3), Bitfield(2)
    some.add(1)
    done.add(1)
    made.add_update(manifest, verified={0: some}, complete=done)
    scene = Scene(made, [manifest])
    scene.holder("p0", "**")
    assert scene.states() == "+#"
    asked = [(request.chunk, request.block) for request in scene.ask("p0")]
    assert asked == [(0, 0), (0, 2)]
    assert made.bytes_verified(manifest.update) == 3 * BLOCK - 10
    for request in list(scene.waiting["p0"]):
        scene.answer(request)
    assert made.held(manifest.update).complete


# --- how much ------------------------------------------------------------------------------------


def test_at_most_active_requests_are_open() -> None:
    scene = picker("1" * 30, initial_window=1 << 20)
    assert len(scene.ask("p0")) == 10
    assert scene.ask("p0") == []


def test_small_chunks_count_with_their_real_size() -> None:
    """Counted as whole blocks, the chunks of a small model would be requested one at a time."""
    layout = Layout(ModelSpec(()), tuple(ChunkLayout(k, (), 1) for k in range(30)), 64 << 10)
    manifest = make_manifest(
        layout=layout, swarm=bytes(HASH_BYTES), round=1, owner=P0, base_hash=bytes(HASH_BYTES),
        num_samples=1, sizes=[1300] * 30, ranks=list(range(30)), blocks=[bytes(HASH_BYTES)] * 30,
        sign=lambda _: b"",
    )  # fmt: skip
    picker = Picker(layout=layout, policy=PickerPolicy(), rng=random.Random(0))
    picker.add_holder(P0)
    picker.add_update(manifest)
    picker.holder_has(P0, manifest.update, range(30))
    requests = picker.next_requests(P0, 0.0)
    assert len(requests) == PickerPolicy().active_requests
    for request in requests:  # this measures a rate
        received = picker.match_piece(P0, request.number, request.size, 0.1)
        assert received is not None
        picker.finish_piece(received, True, 0.1)
    assert len(picker.next_requests(P0, 0.1)) > 1


def test_little_is_requested_before_a_rate_was_measured() -> None:
    scene = picker("1" * 30)
    assert sum(request.size for request in scene.ask("p0")) <= 64 << 10


@pytest.mark.parametrize("rate", [1e3, 16e3, 250e3, 12.5e6, 125e6])
def test_two_seconds_of_the_rate_are_requested_ahead(rate: float) -> None:
    scene = picker("1" * 40, blocks="9" * 40, rates=(rate,))
    requests = scene.ask("p0")
    flying = sum(request.size for request in requests)
    limit = max(BLOCK, rate / 2)  # of one request, and so of the bytes on the link
    assert flying <= max(2 * rate, BLOCK) + limit
    assert flying >= min(2 * rate, 10 * 9 * BLOCK - 100)
    assert len(requests) > 1
    assert all(request.size <= min(limit, MAX_REQUEST_BYTES) for request in requests)


def test_a_request_grows_with_the_rate() -> None:
    slow = picker("1", blocks="9", rates=(16e3,)).ask("p0")[0]
    fast = picker("1", blocks="9", rates=(12.5e6,)).ask("p0")[0]
    assert (slow.count, fast.count) == (1, 9)


def test_pieces_that_arrive_in_one_read_do_not_raise_the_rate() -> None:
    scene = picker("1" * 40, initial_window=10 * BLOCK)
    requests = scene.ask("p0")
    scene.answer(requests[0], 1.0)
    for request in requests[1:]:
        scene.answer(request, 1e-6)
    assert holder_rate(scene.picker, P0) < 11 * BLOCK


def test_pieces_of_cancelled_requests_count_for_the_rate() -> None:
    scene = picker("12", initial_window=BLOCK)
    first = scene.ask("p0")[0]
    scene.picker.remove_update(scene.update())
    other = manifest_of("other", [1], [0])
    scene.picker.add_update(other)
    scene.picker.holder_has(P0, other.update, [0])
    scene.now = 1.0
    assert len(scene.ask("p0")) == 1
    assert scene.answer(first, 0.01) is None  # the transfer took a second, not a hundredth
    assert holder_rate(scene.picker, P0) < 1.1 * BLOCK


# --- which holder --------------------------------------------------------------------------------


def test_a_slow_holder_gets_no_request_that_a_fast_one_serves_sooner() -> None:
    scene = picker(
        "2" * 8,
        blocks="9" * 8,
        rates=(
            40e3,
            5e6,
        ),
    )
    assert len(scene.ask("p0")) <= 1
    assert scene.ask("p1")


def test_a_slow_holder_is_used_if_the_fast_one_is_busy_for_longer() -> None:
    scene = picker(
        "2" * 40,
        blocks="9" * 40,
        rates=(
            40e3,
            200e3,
        ),
    )
    assert len(scene.ask("p0")) >= 1


def test_a_slow_holder_is_asked_for_chunks_that_only_it_has() -> None:
    scene = picker("2" * 8 + "1", blocks="1" * 9, rates=(20e3, 50e6))
    assert [request.chunk for request in scene.ask("p0")] == [8]


def test_a_slow_holder_is_used_after_the_fast_one_left() -> None:
    scene = picker(
        "22",
        rates=(
            20e3,
            50e6,
        ),
    )
    assert scene.ask("p0") == []
    scene.picker.remove_holder(P1)
    assert scene.ask("p0")


def test_a_slow_holder_is_used_while_the_fast_one_stalls() -> None:
    scene = picker(
        "22",
        rates=(
            200e3,
            50e6,
        ),
    )
    scene.ask("p1")
    assert scene.ask("p0") == []
    scene.now += 5.0
    assert scene.ask("p0")


def test_equal_holders_share_the_chunks() -> None:
    scene = picker(
        "2" * 40,
        blocks="4" * 40,
        rates=(
            1e6,
            1e6,
        ),
    )
    one, other = scene.ask("p0"), scene.ask("p1")
    assert min(len(one), len(other)) >= 4
    assert not {request.key for request in one} & {request.key for request in other}


# --- endgame -------------------------------------------------------------------------------------


def test_in_endgame_the_first_answer_cancels_the_other() -> None:
    scene = picker("11", here=" #", rates=(8e3,))
    slow = scene.ask("p0")[0]
    scene.holder("p1", "* ", rate=50e6)
    fast = scene.ask("p1")[0]
    assert (fast.chunk, fast.block) == (slow.chunk, slow.block)
    result = scene.answer(fast)
    assert result is not None
    assert result.chunk_complete
    assert result.cancels == (slow,)
    scene.reject(slow)
    assert scene.picker.open_requests(P0) == 0


def test_a_piece_that_crosses_its_cancel_is_a_duplicate() -> None:
    scene = picker("1", rates=(8e3,))
    slow = scene.ask("p0")[0]
    scene.holder("p1", "*", rate=50e6)
    scene.answer(scene.ask("p1")[0])
    assert scene.answer(slow) is None
    with pytest.raises(RemoteProtocolError):  # a second time, it is a violation
        scene.picker.match_piece(P0, slow.number, slow.size, scene.now)


def test_blocks_are_requested_twice_only_in_endgame_or_when_late() -> None:
    # p0 has both chunks and is asked for one; p1, much faster, has that one only.
    scene = picker("11", rates=(8e3,), active_requests=1)
    slow = scene.ask("p0")
    assert len(slow) == 1
    scene.holder("p1", "".join("*" if k == slow[0].chunk else " " for k in range(2)), rate=50e6)
    assert scene.ask("p1") == []
    scene.now = slow[0].due + 2.0
    assert [request.key for request in scene.ask("p1")] == [slow[0].key]


def test_a_rate_is_averaged_over_time_not_over_pieces() -> None:
    # A holder that pauses most of the time delivers little, however fast it is in between.
    scene = picker("1" * 40, blocks="9" * 40, rates=(1e6,))
    bytes_before = scene.picker.bytes_verified(scene.update())
    began = scene.now
    for _ in range(4):
        for seconds in (1.0, 0.011, 0.011, 0.011):
            if not scene.waiting["p0"]:
                scene.ask("p0")
            scene.answer(scene.waiting["p0"][0], seconds)
    true = (scene.picker.bytes_verified(scene.update()) - bytes_before) / (scene.now - began)
    assert 0.5 * true < holder_rate(scene.picker, P0) < 2.0 * true


def test_endgame_requests_are_limited() -> None:
    scene = picker("1", rates=(2e3,))
    scene.ask("p0")
    scene.holder("p1", "*", rate=20e3).holder("p2", "*", rate=50e6)
    assert len(scene.ask("p1")) == 1
    assert scene.ask("p2") == []


def test_holders_that_never_answer_do_not_use_up_the_endgame_limit() -> None:
    # p0 and p1 announce everything and answer nothing.
    scene = picker("1")
    assert scene.ask("p0")
    scene.now = 3.0
    scene.holder("p1", "*")
    assert scene.ask("p1")
    scene.now = 4.0
    scene.holder("p2", "*", rate=50e6).holder("p3", "*")
    assert scene.ask("p3") == []
    assert len(scene.ask("p2")) == 1


def test_a_holder_is_not_asked_twice_for_the_same_block() -> None:
    scene = picker("1", rates=(2e3,), endgame_holders=3)
    scene.ask("p0")
    scene.holder("p1", "*", rate=50e6)
    assert len(scene.ask("p1")) == 1
    assert scene.ask("p1") == []


def test_equal_holders_get_no_endgame_requests() -> None:
    scene = picker(
        "2",
        rates=(
            100e3,
            100e3,
        ),
    )
    assert scene.ask("p0")
    assert scene.ask("p1") == []


def test_an_unmeasured_holder_gets_time_before_the_endgame() -> None:
    scene = picker("1")
    scene.ask("p0")
    scene.holder("p1", "*", rate=50e6)
    scene.now = 0.2
    assert scene.ask("p1") == []
    wakeup = scene.picker.next_timeout(scene.now)
    assert wakeup < 0.5  # long before a piece at 128 kbit/s would be late
    scene.now = wakeup + 0.1
    assert len(scene.ask("p1")) == 1


def test_the_endgame_does_not_take_a_small_chunk_for_a_whole_block() -> None:
    small = manifest_of("owner", [1], [0], short=BLOCK - 900)
    scene = Scene(Picker(layout=layout_of(1), policy=PickerPolicy(), rng=random.Random(0)), [small])
    scene.picker.add_update(small)
    assert len(scene.holder("p0", "*").ask("p0")) == 1
    scene.now = 1.0  # a whole block would take a holder without a rate longer than that
    assert len(scene.holder("p1", "*").ask("p1")) == 1


def test_what_a_neighbour_has_merged_is_not_left_to_a_slow_holder() -> None:
    scene = picker("1" * 9, rates=(1e4, 1e7))
    first = scene.ask("p0")[0].chunk
    scene.holder("p1", " " * first + "*")
    assert scene.ask("p1") == []
    scene.picker.holder_merged(P1, scene.update())
    assert [request.chunk for request in scene.ask("p1")] == [first]


def test_duplicate_bytes_of_a_piece_are_counted() -> None:
    scene = picker("1", blocks="4", rates=(300e3,))
    whole = scene.ask("p0")[0]
    assert whole.count == 4
    scene.holder("p1", "*")
    scene.now += 4.0
    part = scene.ask("p1")
    assert part
    result = scene.answer(part[0])
    assert result is not None
    fresh = result.blocks
    rest = scene.answer(whole)
    assert rest is not None
    assert rest.duplicate_bytes == sum(BLOCK for _ in fresh)
    assert sorted(fresh + rest.blocks) == [0, 1, 2, 3]
    assert rest.chunk_complete


# --- answers -------------------------------------------------------------------------------------


def test_pieces_that_were_not_requested_are_violations() -> None:
    scene = picker("1")
    request = scene.ask("p0")[0]
    for number, size in ((request.number + 1, request.size), (request.number, request.size - 1)):
        with pytest.raises(RemoteProtocolError) as blamed:
            scene.picker.match_piece(P0, number, size, 0.1)
        assert blamed.value.peer == P0
    with pytest.raises(RemoteProtocolError):
        scene.picker.handle_reject(P0, request.number + 1, 0.1)
    scene.answer(request)
    with pytest.raises(RemoteProtocolError):
        scene.picker.match_piece(P0, request.number, request.size, 0.2)


def test_a_corrupt_piece_is_requested_again() -> None:
    scene = picker("2", active_requests=1)
    request = scene.ask("p0")[0]
    scene.waiting["p0"].clear()
    assert scene.picker.match_piece(P0, request.number, request.size, 0.1) == request
    result = scene.picker.finish_piece(request, False, 0.1)
    assert (result.blocks, result.chunk_complete) == ((), False)
    scene.picker.remove_holder(P0)
    check_picker(scene.picker)
    again = scene.ask("p1")[0]
    assert (again.chunk, again.block) == (request.chunk, request.block)
    assert scene.picker.bytes_verified(scene.update()) == 0


def test_a_chunk_is_not_requested_again_from_a_holder_without_it() -> None:
    scene = picker("11", active_requests=1)
    request = scene.ask("p0")[0]
    scene.reject(request, REJECT_MISSING)
    assert num_holders(scene.picker, scene.update())[request.chunk] == 0
    assert [other.chunk for other in scene.ask("p0")] == [1 - request.chunk]
    scene.holder("p0", "".join("*" if k == request.chunk else " " for k in range(2)))
    scene.answer(scene.waiting["p0"][0])
    assert [again.chunk for again in scene.ask("p0")] == [request.chunk]


def test_a_busy_holder_still_counts_as_a_holder() -> None:
    scene = picker("1" * 5)
    requests = scene.ask("p0")
    assert len(requests) > 1
    scene.reject(requests[-1], REJECT_BUSY)
    assert num_holders(scene.picker, scene.update()) == [1] * 5


def test_a_deferred_chunk_is_requested_from_another_holder() -> None:
    scene = picker("11", active_requests=1)
    request = scene.ask("p0")[0]
    scene.reject(request, REJECT_TRY_OTHERS)
    assert num_holders(scene.picker, scene.update()) == [1, 1]  # otherwise the round could close
    # too early
    other = scene.ask("p0")[0]
    assert other.chunk == 1 - request.chunk
    scene.answer(other)
    assert scene.ask("p0") == []
    scene.holder("p1", "".join("*" if k == request.chunk else " " for k in range(2)))
    assert [again.chunk for again in scene.ask("p1")] == [request.chunk]


def test_a_deferred_chunk_is_requested_again_after_a_while() -> None:
    scene = picker("1", active_requests=1)
    scene.reject(scene.ask("p0")[0], REJECT_TRY_OTHERS)
    assert scene.ask("p0") == []
    again = scene.picker.next_timeout(scene.now)
    assert again == scene.now + PickerPolicy().defer_seconds
    scene.now = again
    assert scene.picker.expire(again) == []
    assert scene.picker.next_timeout(scene.now) > again  # even if no holder can be asked
    assert len(scene.ask("p0")) == 1


def test_requests_for_a_removed_update_are_cancelled() -> None:
    scene = picker("1" * 4, owners=2)
    requests = scene.ask("p0")
    cancels = scene.picker.remove_update(scene.update())
    assert cancels == [request for request in requests if request.update == scene.update()]
    assert cancels
    check_picker(scene.picker)
    for request in cancels:
        assert scene.answer(request) is None
    assert scene.picker.remove_update(scene.update()) == []


def test_requests_of_a_removed_holder_go_to_others() -> None:
    scene = picker("22", blocks="22")
    first = scene.ask("p0")
    scene.picker.remove_holder(P0)
    check_picker(scene.picker)
    again = scene.ask("p1")
    assert {(r.chunk, b) for r in first for b in r.blocks} <= {
        (r.chunk, b) for r in again for b in r.blocks
    }


# --- timeouts ------------------------------------------------------------------------------------


def test_timeouts_depend_on_the_rate() -> None:
    """A megabyte at 128 kbit/s takes 62 s. A holder that is sending it does not time out."""
    scene = picker("1" * 9, blocks="9" * 9, rates=(16e3,))
    request = scene.ask("p0")[0]
    assert scene.expire(request.size / 16e3 * 5) == []
    quick = picker("1" * 9, rates=(10e6,))
    quick.ask("p0")
    assert quick.expire(4.0) == []
    assert quick.expire(2.0) != []


def test_time_for_earlier_requests_does_not_count_for_timeouts() -> None:
    scene = picker("1" * 9, initial_window=9 * BLOCK)
    for request in scene.ask("p0")[:-1]:
        scene.answer(request, 3.0)
        assert scene.expire(0.0) == []


def test_the_round_trip_is_part_of_the_expected_time() -> None:
    scene = picker("1" * 40, rates=(1e6,))
    for _ in range(3):
        first, *others = scene.ask("p0")
        scene.answer(first, 0.4)
        for request in others:
            scene.answer(request, request.size / 1e6)
    following = scene.ask("p0")[0]
    assert following.expected > 3 * following.size / holder_rate(scene.picker, P0)


def test_a_silent_holder_gets_no_requests_until_it_answers() -> None:
    scene = picker("2" * 9, rates=(1e6,))
    requests = scene.ask("p0")
    assert scene.picker.next_timeout(scene.now) < math.inf
    assert scene.expire(60.0) == requests
    assert scene.ask("p0") == []
    assert scene.ask("p1")  # its requests go to another holder
    for request in requests[:-1]:
        scene.reject(request)
        assert scene.ask("p0") == []
    scene.reject(requests[-1])
    assert scene.ask("p0")


def test_a_piece_that_arrives_after_the_timeout_is_used() -> None:
    scene = picker("1")
    request = scene.ask("p0")[0]
    assert scene.expire(600.0) == [request]
    result = scene.answer(request)
    assert result is not None
    assert result.chunk_complete
    assert scene.states() == "#"


def test_the_expected_time_doubles_with_each_timeout() -> None:
    scene = picker("1" * 3, active_requests=1, rates=(1e4,))
    waits = []
    for _ in range(3):
        request = scene.ask("p0")[0]
        waits.append(request.expected)
        scene.expire(10_000.0)
        scene.reject(request)
    assert waits[2] > 1.9 * waits[1] > 3.6 * waits[0]


def test_with_nothing_open_there_is_no_timeout() -> None:
    assert picker("1").picker.next_timeout(0.0) == math.inf


# --- queries -------------------------------------------------------------------------------------


def test_progress_queries() -> None:
    scene = picker("2110", blocks="1311", active_requests=1)
    update = scene.update()
    assert scene.states() == "...."
    assert num_holders(scene.picker, update) == [2, 1, 1, 0]
    assert scene.picker.missing_available(update)
    for _ in range(9):
        for request in scene.ask("p0"):
            scene.answer(request)
    assert scene.states() == "###."
    assert not scene.picker.missing_available(update)
    assert repr(scene.picker.held(update)) == "Bitfield('1110')"
    assert scene.picker.bytes_verified(update) == 5 * BLOCK - 30


def test_queries_about_unknown_updates_and_holders() -> None:
    scene = picker("1")
    unknown = manifest_of("stranger", [1], [0]).update
    scene.picker.holder_has(P0, unknown, [0])
    assert scene.picker.chunk_states(unknown) == ""
    assert len(scene.picker.held(unknown)) == 0
    assert num_holders(scene.picker, unknown) == []
    assert not scene.picker.missing_available(unknown)
    assert scene.picker.next_requests(P2, 0.0) == []
    assert scene.picker.match_piece(P2, 0, 1, 0.0) is None
    assert holder_rate(scene.picker, P2) == 0.0
    assert scene.picker.open_requests(P2) == 0


def test_the_same_seed_gives_the_same_requests() -> None:
    def history(seed: int) -> list[tuple[str, int, int]]:
        scene = picker("3" * 30, blocks="3" * 30, owners=3, seed=seed, random_first=2)
        asked = []
        for step in range(40):
            for request in scene.ask(f"p{step % 3}"):
                asked.append((request.update.hex(), request.chunk, request.block))
                scene.answer(request)
        return asked

    assert history(1) == history(1)
    assert history(1) != history(2)
