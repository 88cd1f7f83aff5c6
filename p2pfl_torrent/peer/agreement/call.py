"""`agree`, and the `Agreement` that it returns."""

import copy
import os
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.context import get_spawning_popen
from typing import Any

import numpy as np
import numpy.typing as npt
import trio
from outcome import Outcome, capture

from p2pfl_torrent.config import ConfigSources, PeerConfig, SiteNames
from p2pfl_torrent.config.open_keys import with_settings
from p2pfl_torrent.config.peer_config import merge_sources
from p2pfl_torrent.config.swarm_secret import without_secrets
from p2pfl_torrent.core.agreement.messages import Name, Result
from p2pfl_torrent.core.agreement.names import in_order
from p2pfl_torrent.core.agreement.table import Statistics
from p2pfl_torrent.core.errors import ConfigError, P2PFLError, SumError, quoted
from p2pfl_torrent.core.parsing.user_input import is_sequence
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.value_sums.exact import unpack
from p2pfl_torrent.learning.ranks.rank_group import RankGroup, count_ranks
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.summed_tensors import array_to_tensor, is_tensor
from p2pfl_torrent.peer.agreement.collecting import result_alone
from p2pfl_torrent.peer.agreement.site_input import Booleans, SiteInput
from p2pfl_torrent.peer.agreement.site_result import check_fit, obtain_result, review
from p2pfl_torrent.peer.entry_point import (
    Addresses,
    Deadline,
    PeerPlan,
    given_arguments,
    is_configuration,
    plan_peer,
)
from p2pfl_torrent.peer.joining.agreed_result import note_call, stored_result
from p2pfl_torrent.peer.joining.site_return import Program, choose_directory
from p2pfl_torrent.peer.model.network_thread import SIGNAL_LATENCY
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.experiments import NO_SERIES, idle_sites
from p2pfl_torrent.peer.node.stored_settings import with_stored_admission
from p2pfl_torrent.peer.outputs.user_warnings import warn_user
from p2pfl_torrent.peer.peer_runner import check_main_guard
from p2pfl_torrent.peer.progress_output import open_status_line
from p2pfl_torrent.peer.ranks.site_ranks import SiteRanks
from p2pfl_torrent.peer.settled_peers import end_settled

RANK_VARIABLES = ("RANK", "LOCAL_RANK", "SLURM_PROCID")
_Agreed = tuple[Result, str, dict[str, bool], Booleans]  # with its directory and ``_tensors_in``


@dataclass(frozen=True, eq=False)
class Agreement:
    """The result of `agree`. Apart from ``config``, it is the same at every site.

    Attributes:
        names: for each list, the sorted union of the sites' names. A site that has passed
            booleans gets booleans.
        sums: for each name, the sum, with the types of a `SumResult`.
        columns: the table's numeric columns without the label, in the order that most sites have.
        count: for each of these columns, the number of values that are not missing.
        mean: their mean; 0 if there are none.
        deviation: their standard deviation, as of ``numpy.std``. It is 1 for a constant column, so
            that you can divide by it.
        members: whose data it contains: their names in ``swarm.sites``, or else their PeerIds.
        config: the keys that `agree` was given, and where its result is. Pass it as ``config=`` to
            `attach`, `join` or a callback.
    """

    names: dict[str, list[Any]]
    sums: dict[str, Any]
    columns: list[Any]
    count: npt.NDArray[np.int64]
    mean: npt.NDArray[np.float64]
    deviation: npt.NDArray[np.float64]
    members: tuple[str, ...]
    config: dict[str, Any] = field(repr=False)

    def __getstate__(self) -> dict[str, Any]:
        """Leave the secret out of a pickle, which may be passed on with the model."""
        if get_spawning_popen() is not None:  # for a worker process, which joins the swarm
            return vars(self)
        return vars(self) | {"config": without_secrets(self.config)}

    def __deepcopy__(self, memo: dict[int, Any]) -> Agreement:
        return Agreement(**copy.deepcopy(vars(self), memo))


def agree(
    address: Addresses | None = None,
    *,
    names: Mapping[str, Iterable[Any]] | None = None,
    sums: Mapping[str, Any] | None = None,
    table: Any = None,
    label: str | int | None = None,
    peers: int | None = None,
    rounds: int | None = None,
    topology: str | None = None,
    importance: str | None = None,
    deadline: Deadline = ...,
    state_dir: str | os.PathLike[str] | None = None,
    listen: Addresses | None = None,
    config: ConfigSources | None = None,
    **options: Any,
) -> Agreement:
    """Agree with the other sites on classes, columns and scales, before the model is built::

        common = agree(address, names={"classes": labels}, table=frame, label="outcome")
        model = Net(len(common.columns), len(common.names["classes"]))
        x = (frame[common.columns] - common.mean) / common.deviation
        site = attach(model, config=common.config, num_samples=len(x))

    Every site calls it once. It waits for all expected sites, for up to ``federate.join_timeout``,
    and warns of signs of mistakes. A site that restarts or joins later gets the same result. With
    several ranks, call it at each; only the arguments of rank 0 count.

    Args:
        address: as ``join``.
        names: lists of texts or numbers, such as classes, categories or words. They are never
            masked.
        sums: as the values of ``Peer.sum``.
        table: a data frame, a dictionary of columns, or an array with two dimensions. Only sums
            over its numeric columns leave the site.
        label: the table's column with the target, which is then checked for reversed labels.
        peers, rounds, topology, importance, deadline, state_dir, listen, config: as `join`.
        options: ``on_address``, ``show_progress`` and keys, as for `join`.

    Raises:
        SumError: the input is wrong or too large, or does not fit the other sites'; or the run
            adds noise.
        JoinError: too few sites came in time, or one has begun the run without this call.
        ConfigError: a key is wrong, or the stored run has begun without this call.
    """
    is_address = address is None or isinstance(address, str) or is_sequence(address)
    if not is_address or is_configuration(address):
        raise ConfigError(
            f"The first argument of agree is another site's address, not {quoted(address)}: pass "
            "files as config=, and data as names=, sums= or table=."
        )
    options |= given_arguments(
        peers=peers, rounds=rounds, topology=topology, importance=importance, deadline=deadline,
        state_dir=state_dir, listen=listen, config=config,
    )  # fmt: skip
    plan = plan_peer(agree, Module(), address, **options)
    if unused := plan.options.keys() - {"on_address", "show_progress"}:
        raise ConfigError(
            f"agree takes no {min(unused)}=: pass it to attach, join or the callback."
        )
    check_main_guard()
    end_settled(plan.config.storage.state_dir)

    def at_first_rank() -> _Agreed:
        own = SiteInput(names, sums, table, label)
        return *_agree(plan, own), _tensors_in(sums), own.booleans

    if count_ranks() > 1:
        with closing(RankGroup()) as group:
            agreed = SiteRanks(group, {}).call("agree", at_first_rank, _Agreed)
    elif (stored := _result_at_further_rank(plan.config)) is not None:
        booleans = Booleans()
        with suppress(SumError):  # only rank 0 needs a valid input
            booleans = SiteInput(names, None, table, label).booleans
        agreed = stored, plan.config.storage.state_dir, _tensors_in(sums), booleans
    else:
        agreed = at_first_rank()
    return _as_agreement(plan, *agreed)


def _tensors_in(sums: object) -> dict[str, bool]:
    """Return whether each sum is a tensor, in the order of the call."""
    given = sums if isinstance(sums, Mapping) else {}
    return {str.__str__(name): is_tensor(value) for name, value in given.items()}


def _result_at_further_rank(config: PeerConfig) -> Result | None:
    """Return the stored result at a further rank without its process group; None elsewhere.

    Lightning starts such ranks after the first one has agreed. Without a result, the rank would
    count as another site, and gets a ConfigError.
    """
    signs = [name for name in RANK_VARIABLES if os.environ.get(name, "") not in ("", "0", "-1")]
    if not signs:
        return None
    if (result := stored_result(config)) is None and config.bittorrent.enable:
        raise ConfigError(
            f"{signs[0]} shows that this process is a further rank of a site: call "
            "torch.distributed.init_process_group before agree. If Lightning starts the ranks, set "
            "state_dir instead. If the process is a site of its own, unset that variable."
        )
    return result


def _agree(plan: PeerPlan, own: SiteInput) -> tuple[Result, str]:
    """Return the result, and the directory that has it."""
    config = with_stored_admission(plan.config)
    if not config.bittorrent.enable and stored_result(config) is None:
        return result_alone(PeerId(config.swarm.site or "this site"), own), ""
    names = SiteNames(config)
    feed = EventFeed(names)
    series = NO_SERIES
    if not (folder := config.storage.state_dir):
        series = idle_sites.take(config)
        idle_sites.put(config, series)  # the run continues it
        choose = partial(choose_directory, config, feed, Program(), series)
        directory = _run_in_thread(choose, feed.warnings.issue)
        directory.has_agreement = True
        folder = str(directory.state.path)
    config = with_settings(config, {"storage.agreement_dir": folder})

    def show(text: str) -> None:
        if plan.options["show_progress"]:
            with open_status_line() as line:
                line.print(text)

    try:
        obtain = partial(obtain_result, config, own, feed, plan.options["on_address"], show, series)
        result = _run_in_thread(obtain, feed.warnings.issue)
    except P2PFLError as error:
        error.args = (names.in_text(str(error)),)
        raise
    check_fit(own, result)
    warnings = list(review(config, own, result))
    note_call(config, result, warnings)
    for warning in warnings:
        warn_user(warning)
    return result, folder


def _run_in_thread[T](function: Callable[[], Awaitable[T]], meanwhile: Callable[[], None]) -> T:
    """Run trio in a thread, so that neither Ctrl-C nor the caller's event loop disturbs it."""
    outcomes: list[Outcome[T]] = []
    is_wanted = True
    running = threading.Lock()  # unlike an Event, a lock survives Ctrl-C
    running.acquire()

    async def cancel_if_unwanted(scope: trio.CancelScope) -> None:
        while is_wanted:  # noqa: ASYNC110 - another thread changes it
            await trio.sleep(SIGNAL_LATENCY)
        scope.cancel()

    async def main() -> T:
        with trio.CancelScope() as scope:
            trio.lowlevel.spawn_system_task(cancel_if_unwanted, scope)
            return await function()

    def run() -> None:
        outcomes.append(capture(trio.run, main))
        running.release()

    thread = threading.Thread(target=run, name="p2pfl-torrent", daemon=True)
    try:
        thread.start()
        while not running.acquire(timeout=SIGNAL_LATENCY):
            meanwhile()
    finally:
        is_wanted = False
        if thread.is_alive():
            thread.join()
    meanwhile()
    return outcomes[0].unwrap()  # a cancelled run never gets here


def _as_passed(names: Iterable[Name], *, has_booleans: bool) -> list[Any]:
    return [bool(name) if has_booleans and name in (0, 1) else name for name in names]


def _as_agreement(
    plan: PeerPlan, result: Result, folder: str, tensors: dict[str, bool], booleans: Booleans
) -> Agreement:
    def convert(name: str, array: npt.NDArray[Any]) -> Any:
        if tensors.get(name):
            return array_to_tensor(array)
        return array if array.ndim else array.item()

    sums = unpack(result.form.fields, result.sums)
    pooled = Statistics.decode(result.statistics)
    places = {name: place for place, name in enumerate(in_order(result.form.columns))}
    order = [places[name] for name in result.form.columns]
    return Agreement(
        names={
            key: _as_passed(names, has_booleans=key in booleans.lists)
            for key, names in result.names.items()
        },
        sums={name: convert(name, sums[name]) for name in {**tensors, **sums} if name in sums},
        columns=_as_passed(result.form.columns, has_booleans=booleans.header),
        count=pooled.rows[order].astype(np.int64),
        mean=pooled.mean[order],
        deviation=np.sqrt(np.where(pooled.variance > 0, pooled.variance, 1))[order],
        members=tuple(sorted(map(SiteNames(plan.config).of, result.owners))),
        config=merge_sources(*plan.sources, {"storage.agreement_dir": folder}).keys,
    )
