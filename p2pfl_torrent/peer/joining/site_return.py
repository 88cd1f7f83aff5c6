"""Gives a site without ``storage.state_dir`` a new directory, or that of its killed start.

A site takes a leftover only by evidence that it is the same site in the same job. The table in
docs/reference/restarts.md has the rules.
"""

import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.terms.genesis import Genesis
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.overlay.identity import Identity, IdentityError
from p2pfl_torrent.peer.joining.earlier_swarm import EarlierSwarm
from p2pfl_torrent.peer.joining.leftovers import (
    Leftover,
    Status,
    delete_if_ended,
    probe,
    superseded_tries,
)
from p2pfl_torrent.peer.node.event_feed import EventFeed
from p2pfl_torrent.peer.node.experiments import ADDRESS_FILES, Series
from p2pfl_torrent.peer.node.job_inputs import (
    VARIABLE,
    changed_inputs,
    digest,
    job_inputs,
    with_outputs,
)
from p2pfl_torrent.peer.node.local_peer import open_local_peer
from p2pfl_torrent.peer.node.site_key import KEY_FILE
from p2pfl_torrent.peer.node.site_origin import (
    Closeness,
    closeness,
    continued,
    describe_start,
)
from p2pfl_torrent.peer.node.site_secret import given_secret, site_secret
from p2pfl_torrent.peer.node.swarm_discovery import parse_nodes
from p2pfl_torrent.peer.node.temporary_directories import SiteDirectory, directories
from p2pfl_torrent.store import StoreError, load_genesis
from p2pfl_torrent.store.restart_files import MEMBERS_FILE
from p2pfl_torrent.store.stored_genesis import has_genesis
from p2pfl_torrent.store.stored_secret import load_secret
from p2pfl_torrent.store.temporary_state import Origin, OtherState, TemporaryState
from p2pfl_torrent.wording import some_of

IDENTITY_FILES = (*ADDRESS_FILES, MEMBERS_FILE)
NOT_CONTINUED = (
    "This site starts with a new key, because {cause}. The state of the command's earlier start "
    "stays in {paths} for a week, unless this program fails again. To continue that run instead, "
    "stop this site, move that directory to a lasting place, and set state_dir to it. Do so at "
    "each site that has stopped."
)
MAY_BE_AWAITED = (
    "This site starts with a new key, although a swarm {waits} for a site that has stopped on this "
    "machine: {cause}. If this is that site, stop it now. Then start it exactly as before, or set "
    "state_dir to {paths}."
)
OTHER_JOB = (
    "agree has returned this site to the run of an earlier start, but {cause}. Start this program "
    "again, and it begins a new run. To continue the earlier run instead, set state_dir to {path}."
)
OTHER_INPUTS = "the two starts differ in {}"
NO_MEMBER = "no member of its earlier swarm has kept running"
OTHER_TERMS = "its model or its settings have changed"
SEVERAL = "several copies of this command have stopped, and it cannot know which one it was"
SEVERAL_FIT = "several such sites fit this program"
OTHER_COMMAND = "that site had other arguments or another working directory"


@dataclass(frozen=True, slots=True)
class Program:
    """What a start knows of its training before it joins.

    Attributes:
        samples: the site's number of samples; None if the program states it only later.
        step: that of the checkpoint from which it resumes; 0 without one.
        fits: returns whether its model and settings can continue a swarm.
    """

    samples: int | None = None
    step: int = 0
    fits: Callable[[Genesis], bool] = lambda genesis: True


async def choose_directory(
    config: PeerConfig, feed: EventFeed, program: Program, series: Series
) -> SiteDirectory:
    """Return the site's earlier directory if its swarm has gone on, or else a new one.

    A new directory has the address of the site's last experiment in ``series``, if there is one.

    Raises:
        ConfigError: the site has no secret for the swarm that it joins, or several.
    """
    secret = given_secret(config) if config.security.admission == "secret" else ""
    number = directories.count_peer() if config.bittorrent.enable else 0
    new = TemporaryState.create()  # without an origin: a kill must not leave a second leftover
    try:
        others = new.find_others()
        if not config.storage.agreement_dir:  # which has the address
            series.pass_address(config, new.path)
        if config.bittorrent.enable:
            origin = describe_start(config, secret, number, program.samples)
            chosen = await _Choice(config, feed, program, origin, others).make(new)
        else:
            chosen = SiteDirectory(new, has_earlier_key=False, can_return=False)
    except BaseException:  # such as Ctrl-C: the next start looks again
        new.delete()
        raise
    if chosen.state is not new:
        new.delete()
    chosen.state.follow_outputs()
    directories.add(chosen)
    return chosen


def record_inputs(directory: SiteDirectory, samples: int | None) -> None:
    """Add the inputs that the program has taken since ``agree`` chose its directory.

    Raises:
        ConfigError: the directory has the run of a job with other inputs.
    """
    state = directory.state
    if (origin := state.origin) is None:
        return
    inputs = job_inputs(samples)
    # The program may have set variables since, and ``agree`` has compared them.
    inputs = {name: value for name, value in inputs.items() if not name.startswith(VARIABLE)}
    inputs = with_outputs(origin.inputs | inputs, [origin.inputs])
    names = changed_inputs(origin.inputs, inputs, is_resuming=False)
    if names and has_genesis(state.path):
        state.give_up()
        cause = OTHER_INPUTS.format(some_of(names))
        raise ConfigError(OTHER_JOB.format(cause=cause, path=state.path))
    state.set_origin(msgspec.structs.replace(origin, inputs=inputs))
    state.follow_outputs()


class _Choice:
    """Compares one start with the other temporary directories of this machine."""

    def __init__(
        self,
        config: PeerConfig,
        feed: EventFeed,
        program: Program,
        origin: Origin,
        others: Sequence[OtherState],
    ) -> None:
        self._config = config
        self._feed = feed
        self._program = program
        self._origin = origin
        self._others = others
        # Sites that share a directory also share their logs and results.
        self._inputs = with_outputs(origin.inputs, (each.origin.inputs for each in others))
        self._leftovers = [Leftover.read(each) for each in others if each.is_left]
        self._same_task = [
            each
            for each in self._leftovers
            if each.origin.task == origin.task and not each.origin.is_given_up
        ]
        # Why this start may not be the site of a leftover. A leftover without an entry is its own.
        self._doubts = {each: doubt for each in self._same_task if (doubt := self._doubt(each))}
        self._given_up: dict[Leftover, str] = {}

    async def make(self, new: TemporaryState) -> SiteDirectory:
        """Return the directory for this start, which may be ``new``."""
        fitting = [each for each in self._same_task if each.has_met_others and self._fits(each)]
        tries = [each for each in self._leftovers if each.origin.program == self._origin.program]
        superseded = superseded_tries(tries)
        is_plain_restart = len(fitting) == 1 and self._is_repeated(fitting[0])
        await probe([*superseded, *([] if is_plain_restart else fitting)])
        own = self._own_leftover(fitting)
        if own is not None and (state := await self._return_to(own)) is not None:
            return SiteDirectory(state, has_earlier_key=True)
        site_secret(self._config, new.path)  # a site that cannot join must change no leftover
        self._forget_doubts_about_edits(fitting)
        has_earlier_key = self._settle_repeated_starts(new, searched=own)
        new.set_origin(self._origin)
        for leftover in superseded:
            if leftover.path.exists() and leftover not in self._given_up:
                delete_if_ended(leftover)
        self._warn_of_given_up()
        self._warn_of_waiting_swarms(fitting)
        return SiteDirectory(new, has_earlier_key)

    # --- the evidence ------------------------------------------------------------------------

    def _closeness(self, leftover: Leftover) -> Closeness:
        return closeness(leftover.origin, self._origin)

    def _is_repeated(self, leftover: Leftover) -> bool:
        """Whether this start has the command and the job of a leftover."""
        return leftover not in self._doubts and self._closeness(leftover) is Closeness.SAME

    def _fits(self, leftover: Leftover) -> bool:
        # A damaged genesis is reported when the site tries to return.
        return leftover.genesis is None or self._program.fits(leftover.genesis)

    def _doubt(self, leftover: Leftover) -> str:
        """Return why a leftover may be of another job or site; empty if nothing suggests that."""
        earlier = leftover.origin
        program = self._program
        if self._has_other_secret(leftover):
            return "that site had another secret"
        if names := changed_inputs(earlier.inputs, self._inputs, is_resuming=program.step > 0):
            return OTHER_INPUTS.format(some_of(names))
        nodes = parse_nodes(self._origin.nodes)
        if nodes and {*leftover.members, *parse_nodes(earlier.nodes)}.isdisjoint(nodes):
            return "this start has the address of a peer that was not in that swarm"
        if self._closeness(leftover) is Closeness.SAME:
            return ""
        if not program.step:
            return f"{OTHER_COMMAND}, and this start has named no checkpoint's step"
        if not leftover.has_step(program.step):
            return f"{OTHER_COMMAND}, and had not come to step {program.step:,}"
        return ""

    def _forget_doubts_about_edits(self, fitting: Sequence[Leftover]) -> None:
        """Treat a run that cannot go on as this command's, if only files have changed since.

        The user may have mended the program, and is told where the rounds so far are stored.
        """
        for leftover in list(self._doubts):
            names = changed_inputs(leftover.origin.inputs, self._inputs, is_resuming=False)
            is_edited = bool(names) and all(map(os.path.isabs, names))
            is_over = leftover not in fitting or leftover.status is Status.ENDED
            is_same = self._closeness(leftover) is Closeness.SAME
            if is_edited and is_over and is_same and leftover.last_round is not None:
                del self._doubts[leftover]

    def _has_other_secret(self, leftover: Leftover) -> bool:
        with suppress(StoreError):  # which is reported when the site tries to return
            if stored := load_secret(leftover.path):
                return self._origin.secret not in ("", digest(stored))
            return self._origin.secret != leftover.origin.secret
        return False

    def _own_leftover(self, fitting: Sequence[Leftover]) -> Leftover | None:
        """Return the only leftover that can be this site's, and note why the others are not."""
        possible = [each for each in fitting if each not in self._doubts]
        running = [each for each in possible if each.status is not Status.ENDED]
        # A member may have a new address, and dial the site. Only a repeated command waits for it.
        candidates = running or [each for each in possible if self._is_repeated(each)]
        if not candidates:
            return None
        best = min(map(self._closeness, candidates))
        closest = [each for each in candidates if self._closeness(each) is best]
        has_closer = any(self._closeness(each) < best for each in possible)
        if len(closest) > 1 and best is Closeness.SAME:
            self._given_up |= dict.fromkeys(closest, SEVERAL if running else NO_MEMBER)
        elif len(closest) > 1 or (has_closer and best is Closeness.OTHER):
            self._doubts |= dict.fromkeys(closest, SEVERAL_FIT)
        elif best is not Closeness.SAME and self._may_be_other_member(closest[0]):
            self._doubts[closest[0]] = f"{OTHER_COMMAND}, and another site here has stopped too"
        else:
            return closest[0]
        return None

    def _may_be_other_member(self, leftover: Leftover) -> bool:
        """Whether a member on this machine has stopped without a directory to compare with."""
        silent = leftover.silent_local_members()
        for other in self._others if silent else ():
            with suppress(IdentityError):
                if (other.path / KEY_FILE).exists():
                    silent.discard(Identity.load_or_create(other.path / KEY_FILE).peer_id)
        return bool(silent)

    # --- the consequences --------------------------------------------------------------------

    async def _return_to(self, leftover: Leftover) -> TemporaryState | None:
        """Take a leftover, if a member that has met its site still runs."""
        if (state := TemporaryState.take(leftover.state)) is None:
            return None
        with ExitStack() as unless_returned:
            unless_returned.callback(state.release)
            if not (cause := await self._why_not_continued(state.path)):
                unless_returned.pop_all()
                state.set_origin(continued(leftover.origin, self._origin))
                return state
        if self._is_repeated(leftover):
            self._given_up[leftover] = cause
        else:
            self._doubts[leftover] = cause
        return None

    async def _why_not_continued(self, path: Path) -> str:
        try:
            if (genesis := load_genesis(path)) is None:
                return NO_MEMBER
            async with open_local_peer(self._config, self._feed, path) as local:
                return "" if await EarlierSwarm(local, genesis).has_gone_on() else NO_MEMBER
        except (StoreError, IdentityError) as error:  # as after a power cut
            return f"its earlier state cannot be used ({str(error).rstrip('.')})"

    def _settle_repeated_starts(self, new: TemporaryState, searched: Leftover | None) -> bool:
        """Give up the leftovers of this command. Returns whether ``new`` has got the key of one."""
        repeated = list(filter(self._is_repeated, self._same_task))
        empty = [each for each in repeated if each.last_round is None]
        has_address = (new.path / KEY_FILE).exists()  # from this process's last experiment
        has_earlier_key = False
        for leftover in repeated:
            cause = self._given_up.pop(leftover, NO_MEMBER if self._fits(leftover) else OTHER_TERMS)
            if (state := TemporaryState.take(leftover.state)) is None:
                continue
            if leftover not in empty:
                self._given_up[leftover] = cause
                state.give_up(was_alone=leftover is searched and cause == NO_MEMBER)
                state.release()
                continue
            if len(empty) == 1 and not has_address:  # the user may have sent its address on
                _move_identity(state.path, new.path)
                has_earlier_key = True
            state.delete()
        return has_earlier_key

    def _warn_of_given_up(self) -> None:
        if self._given_up:
            paths = some_of([str(each.path) for each in self._given_up])
            cause = next(iter(self._given_up.values()))
            self._warn("new key", NOT_CONTINUED.format(cause=cause, paths=paths))

    def _warn_of_waiting_swarms(self, fitting: Sequence[Leftover]) -> None:
        waiting = [each for each in fitting if each in self._doubts and self._may_wait(each)]
        if waiting:
            closest = min(waiting, key=self._closeness)
            cause = self._doubts[closest]
            paths = [str(each.path) for each in waiting if self._doubts[each] == cause]
            waits = "still waits" if closest.status is Status.RUNS else "may still wait"
            message = MAY_BE_AWAITED.format(waits=waits, cause=cause, paths=" or ".join(paths[:3]))
            self._warn("waiting swarm", message)

    def _may_wait(self, leftover: Leftover) -> bool:
        if leftover.genesis is None:
            return False
        # An address with another secret leads to another swarm on purpose.
        is_elsewhere = bool(self._origin.nodes) and self._has_other_secret(leftover)
        if is_elsewhere and self._closeness(leftover) is not Closeness.SAME:
            return False
        is_recent = leftover.state.idle_seconds < leftover.genesis.terms.rounds.join_timeout
        return leftover.status is Status.RUNS or (leftover.status is Status.UNKNOWN and is_recent)

    def _warn(self, topic: str, message: str) -> None:
        self._feed.emit(WarningIssued(topic, message), is_urgent=True)


def _move_identity(leftover: Path, state_dir: Path) -> None:
    for name in IDENTITY_FILES:
        with suppress(FileNotFoundError):
            shutil.move(leftover / name, state_dir / name)
