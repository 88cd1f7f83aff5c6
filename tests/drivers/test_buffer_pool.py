"""Buffers are reused, but never by two users, and the pool is limited."""

from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.drivers.buffer_pool import MAX_POOL_BYTES, MIN_BUFFER, BufferPool

SIZES = st.sampled_from([1, 100, MIN_BUFFER - 1, MIN_BUFFER, MIN_BUFFER + 1, 1 << 20, 2 << 20])


def test_a_released_buffer_is_reused() -> None:
    pool = BufferPool()
    first = pool.acquire(2 * MIN_BUFFER)
    buffer = first.obj
    pool.release(first)
    second = pool.acquire(MIN_BUFFER)
    assert second.obj is buffer
    assert len(second) == MIN_BUFFER
    assert pool.acquire(MIN_BUFFER).obj is not buffer


def test_a_pool_full_of_small_buffers_takes_a_large_one() -> None:
    pool = BufferPool()
    small = [pool.acquire(MIN_BUFFER) for _ in range(MAX_POOL_BYTES // MIN_BUFFER)]
    large = pool.acquire(1 << 20)
    for view in (*small, large):
        pool.release(view)
    assert pool.acquire(1 << 20).obj is large.obj


def test_a_small_message_gets_no_large_buffer() -> None:
    pool = BufferPool()
    pool.release(pool.acquire(4 * MIN_BUFFER))
    assert memoryview(pool.acquire(MIN_BUFFER).obj).nbytes == MIN_BUFFER


@given(st.lists(st.tuples(st.booleans(), SIZES), max_size=40))
def test_no_buffer_is_used_twice_and_the_pool_is_limited(steps: list[tuple[bool, int]]) -> None:
    pool = BufferPool()
    acquired: list[memoryview] = []
    for take, size in steps:
        if take or not acquired:
            view = pool.acquire(size)
            assert len(view) == size
            assert not view.readonly
            assert all(view.obj is not other.obj for other in acquired)
            acquired.append(view)
        else:
            pool.release(acquired.pop(0))
        assert pool.pooled_bytes <= MAX_POOL_BYTES
