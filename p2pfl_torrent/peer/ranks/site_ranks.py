"""Lets rank 0 of a site run the peer, while the other ranks carry out its requests and steps."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, cast

import msgspec

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import (
    ConfigError,
    GenesisMismatchError,
    JoinError,
    ModelMismatchError,
    P2PFLError,
    PeerStoppedError,
    SumError,
    UpdateError,
)
from p2pfl_torrent.core.membership.credentials import CredentialError
from p2pfl_torrent.learning.corrections.corrected_steps import Adjustments, CorrectedSteps
from p2pfl_torrent.learning.ranks.rank_group import RankError, RankGroup
from p2pfl_torrent.learning.state import Module

Task = Callable[[Sequence[str]], Any]
"""Work in which all ranks take part; the argument names tensors."""

_ERRORS = (
    ConfigError,
    CredentialError,
    GenesisMismatchError,
    JoinError,
    ModelMismatchError,
    PeerStoppedError,
    SumError,
    UpdateError,
)


class _Request(msgspec.Struct, tag=True):
    task: str
    names: Sequence[str]


class _Result(msgspec.Struct, tag=True):
    value: msgspec.Raw


class _Failure(msgspec.Struct, tag=True):
    kind: str
    message: str


class SiteRanks:
    """The ranks of a site.

    Args:
        tasks: by name, what rank 0 can request.
    """

    def __init__(self, group: RankGroup, tasks: Mapping[str, Task]) -> None:
        self._group = group
        self._tasks = dict(tasks)
        self._task_error: BaseException | None = None

    def remove_tasks(self, *names: str) -> None:
        """Forget tasks that will not be requested again, and so the objects that they use."""
        for name in names:
            self._tasks.pop(name, None)

    def call[T](self, name: str, function: Callable[[], T], kind: Any) -> T:
        """Run a function at rank 0, and return its result or raise its error at every rank.

        Args:
            name: of the user's call, which every rank must be making.
            kind: the type of the result.

        Raises:
            PeerStoppedError: another rank has failed, or makes another call.
        """
        try:
            if not self._group.meet(name):
                self._group.close()
                raise RankError(
                    f"This rank calls {name}, and another rank something else: make the same calls "
                    "of the peer at every rank."
                )
            return self._lead(function) if self._group.is_first else cast("T", self._follow(kind))
        except RankError as error:
            raise PeerStoppedError(str(error)) from None

    def run(self, task: str, names: Sequence[str] = ()) -> Any:
        """Run a task at every rank, and return its result here. For rank 0, during ``call``."""
        if self._task_error is not None:
            raise self._task_error
        self._send(_Request(task, names))
        return self._run_task(task, names)

    def _run_task(self, task: str, names: Sequence[str]) -> Any:
        try:
            self._group.meet(task)  # so that no collective of the training waits for a dead rank
            return self._tasks[task](names)
        except BaseException as error:  # the other ranks may be anywhere in the task
            self._task_error = error
            self._group.close()
            raise

    def _lead[T](self, function: Callable[[], T]) -> T:
        try:
            result = function()
        except Exception as error:
            kind = next((each for each in _ERRORS if isinstance(error, each)), type(error))
            with suppress(RankError):
                self._send(_Failure(kind.__name__, str(error)))
            raise
        self._send(_Result(msgspec.Raw(msgspec.msgpack.encode(result))))
        return result

    def _follow(self, kind: Any) -> Any:
        while isinstance(message := self._receive(), _Request):
            self._run_task(message.task, message.names)
        if isinstance(message, _Result):
            return msgspec.msgpack.decode(message.value, type=prepared(kind))
        for each in _ERRORS:
            if each.__name__ == message.kind:
                raise each(message.message)
        raise P2PFLError(f"Rank 0 raised {message.kind}: {message.message}")

    def _send(self, message: _Request | _Result | _Failure) -> None:
        self._group.share(msgspec.msgpack.encode(message))

    def _receive(self) -> _Request | _Result | _Failure:
        kinds: Any = _Request | _Result | _Failure
        return cast("_Request", msgspec.msgpack.decode(self._group.share(), type=prepared(kinds)))


class RankSteps(CorrectedSteps):
    """Every rank creates one. Rank 0 calls ``begin`` and ``drop_offsets`` for all of them.

    Args:
        run: runs one of ``tasks`` at every rank.
    """

    def __init__(
        self, model: Module, optimizer: object, group: RankGroup, run: Callable[[str], object]
    ) -> None:
        super().__init__(model, optimizer)
        self._group = group
        self._run = run
        self._adjustments: Adjustments = ()
        self._arguments = b""

    def tasks(self) -> dict[str, Task]:
        """Return the tasks that rank 0 requests."""
        return {"begin steps": self._begin_here, "drop offsets": self._drop_offsets_here}

    def begin(self, adjustments: Adjustments, measured: Collection[str], is_resumed: bool) -> None:
        self._adjustments = adjustments
        self._arguments = msgspec.msgpack.encode([list(measured), is_resumed, self.is_closed])
        self._run("begin steps")

    def _begin_here(self, _: Sequence[str]) -> None:
        measured, is_resumed, is_closed = msgspec.msgpack.decode(self._group.share(self._arguments))
        if is_closed:
            self.close()
            return
        has_obstacle, lacks_one = self._group.at_any_rank(
            [bool(self.obstacle), not self.optimizers]
        )
        if (has_obstacle or lacks_one) and self.optimizers:
            self._release_optimizers()
        adjustments = () if has_obstacle else self._group.share_arrays(self._adjustments)
        super().begin(adjustments, measured, is_resumed)

    def drop_offsets(self) -> None:
        self._run("drop offsets")

    def _drop_offsets_here(self, _: Sequence[str]) -> None:
        super().drop_offsets()
