"""Counts the calls of Python functions on each machine. Unlike time, load does not change them."""

import sys
from collections import Counter
from types import CodeType

from tests.virtual.timeline import PROCESS

calls_by_ip: Counter[str] = Counter()


def count_calls() -> None:
    """Count each start and resumption of a function from now on, as cProfile does."""
    monitoring = sys.monitoring
    events = monitoring.events
    monitoring.use_tool_id(monitoring.PROFILER_ID, __name__)
    for event in (events.PY_START, events.PY_RESUME):
        monitoring.register_callback(monitoring.PROFILER_ID, event, _count)
    monitoring.set_events(monitoring.PROFILER_ID, events.PY_START | events.PY_RESUME)


def _count(code: CodeType, offset: int) -> None:
    if (process := PROCESS.get(None)) is not None:
        calls_by_ip[process.ip] += 1
