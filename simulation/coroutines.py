"""Runs coroutines on virtual time, without an event loop."""

import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, cast

Wake = Callable[[Any], None]
"""Continues a suspended coroutine. Its argument is what ``suspend`` returns there."""


@types.coroutine
def _suspend(register: Callable[[Wake], object]) -> Generator[Callable[[Wake], object], Any, Any]:
    return (yield register)


async def suspend(register: Callable[[Wake], object]) -> Any:
    """Suspend the calling coroutine until it is woken, and return the value given to ``Wake``.

    Args:
        register: gets the ``Wake``, which must be called once.
    """
    return await _suspend(register)


def run_task(coroutine: Coroutine[Any, Any, object]) -> Callable[[], None]:
    """Run a coroutine until it is suspended. The code that wakes it then runs it further.

    Returns:
        A function after whose call the coroutine is never woken again.
    """
    is_cancelled = False

    def wake(value: Any) -> None:
        if is_cancelled:
            return
        try:
            register = coroutine.send(value)
        except StopIteration:
            return
        cast(Callable[[Wake], object], register)(wake)

    def cancel() -> None:
        nonlocal is_cancelled
        is_cancelled = True

    wake(None)
    return cancel


def start_task(function: Callable[[], Awaitable[None]]) -> Callable[[], Awaitable[None]]:
    """Run a coroutine function, and return one that waits for its end."""
    waiting: list[Wake] = []
    has_ended = False

    async def run() -> None:
        nonlocal has_ended
        await function()
        has_ended = True
        for wake in waiting:
            wake(None)

    async def wait() -> None:
        if not has_ended:
            await suspend(waiting.append)

    run_task(run())
    return wait


def run_now[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast("T", stop.value)
    raise AssertionError("the coroutine waits")
