"""The clock skips waits, but not the work of threads."""

import threading
import time

import pytest
import trio


@pytest.mark.real_time
async def test_a_wait_is_skipped(skipping_clock):
    began, before = time.monotonic(), trio.current_time()
    await trio.sleep(2)
    assert time.monotonic() - began < trio.current_time() - before


@pytest.mark.real_time
async def test_no_time_is_skipped_while_a_thread_works(skipping_clock):
    began, before = time.monotonic(), trio.current_time()
    with trio.fail_after(3600):
        await trio.to_thread.run_sync(threading.Event().wait, 0.05)
    assert trio.current_time() - before <= time.monotonic() - began
