"""Tells the user at once which members have left a run, and why."""

from collections.abc import Iterator
from pathlib import Path

import trio

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.errors import ConfigError, UpdateError
from p2pfl_torrent.core.lifecycle.ending import Ending
from p2pfl_torrent.core.lifecycle.lifecycle import Lifecycle
from p2pfl_torrent.core.membership.statements import Farewell, read_farewell
from p2pfl_torrent.core.peers import PeerId, is_hidden, lacks_relay
from p2pfl_torrent.core.program.advice import FOR_ROUNDS, Advice
from p2pfl_torrent.core.run_length import round_of
from p2pfl_torrent.core.user_events import MemberChanged, WarningIssued
from p2pfl_torrent.wording import duration

STOP_TOGETHER = "To stop early at all sites together, set federate.patience."
FINISHED_BY_OTHERS = (
    "The other sites have finished the run, so there is nothing to train. This site has downloaded "
    "their result, and the model holds it."
)
LOST_RELAY = (
    " It may still run, but no relay connects the two sites: if the site or node that relayed has "
    "stopped, start that one again. Otherwise check this site's link."
)

_FAILURES = {
    Farewell.UPDATE: "is away, because it could not share its update",
    Farewell.SETTINGS: "is away, because its model does not fit the settings",
    Farewell.ERROR: "is away, because its program raised an error",
}
_OTHERS = {
    Farewell.STOPPED: "was stopped",
    Farewell.BUDGET: "has left, because its privacy.max_epsilon is used up",
    Farewell.ENDED: "has left, because its program ended its loop",
}


class LoopEnded(BaseException):
    """The cause of leaving for a program that has come to its end before the last round."""


def farewell_after(error: BaseException) -> Farewell:
    """Return what the others learn of an error. Its text stays here: it may reveal data."""
    if isinstance(error, LoopEnded):
        return Farewell.ENDED
    if isinstance(error, UpdateError):
        return Farewell.UPDATE
    if isinstance(error, ConfigError):
        return Farewell.SETTINGS
    is_stop = isinstance(error, trio.Cancelled) or not isinstance(error, Exception)
    return Farewell.STOPPED if is_stop else Farewell.ERROR


def describe_open_round(ending: Ending, round: int, total: int) -> str:
    """Say that this site ends its rounds, because too few members are left in this one."""
    model = f"the model of round {round - 1}, which may lack their updates"
    effect = (
        f"this site ends its rounds. It leaves round {round_of(round, total)} open, and holds "
        f"{model if round > 1 else 'the start weights'}."
    )
    advice = "To go on, start all sites again."
    if ending is Ending.STRANDED:
        return f"The run is not finished: other sites have stayed away, so {effect} {advice}"
    cause = "Other sites have ended their training or stay away"
    return f"{cause}, so {effect} {STOP_TOGETHER} {advice}"


def describe_lone_end(state_dir: Path, *, is_temporary: bool) -> str:
    """Say that the last round has ended with too few members, and what the user can do.

    One further round is too few: a site that has missed the last one may spend it on catching up.
    """
    return (
        "The last round has no average, because too few sites were left, so this site's model is "
        "not a result of the swarm. To go on, raise federate.total_round_num by two or more at "
        f"every peer{FOR_ROUNDS.lengthen_training}, and start all sites again. "
        + how_to_export("this site's model", state_dir, is_temporary=is_temporary)
    )


def describe_end_apart(state_dir: Path, *, is_temporary: bool) -> str:
    """Say that this site has lost the others in the last round, and how it gets their model."""
    return (
        "This site has lost the others in the last round, so its model is not known to be the "
        "swarm's. To get that, start all sites again: they train no further, and all take the "
        "model that most of them have. "
        + how_to_export("this site's model", state_dir, is_temporary=is_temporary)
    )


def how_to_export(model: str, state_dir: Path, *, is_temporary: bool) -> str:
    """Say how the user gets a model out of the state directory of an unfinished run."""
    advice = f'To use {model} instead, run `p2pfl-torrent export "{state_dir}" model.safetensors`.'
    if not is_temporary:
        return advice
    return (
        f"{advice} That directory is kept for a week if this error ends the program, unless the "
        "program fails again. To go on from it, name it as state_dir."
    )


def describe_farewell(life: Lifecycle) -> str:
    """Say whether the others wait for this peer, which has left; empty unless rounds are left."""
    farewell = life.membership.farewell
    if farewell in (None, Farewell.BUDGET) or not (
        life.is_networked and 0 < life.round <= life.total
    ):
        return ""
    if life.have_members_left_with_result():
        return "Other sites have finished the run: start this site and one of them again."
    if life.round_terms.has_deadline:
        return (
            "The others go on without this site until it returns, because rounds have a deadline."
        )
    if not (seconds := life.pace.patience_seconds):
        return (
            "The others go on without this site if enough remain. To make them wait for a site "
            "that is stopped, set federate.absence_timeout at every site."
        )
    if farewell is Farewell.ENDED:
        return (
            "This site has left for good, so the others go on without it. To make them wait "
            "instead, stop it by SIGTERM, or call sys.exit() within its training."
        )
    if len(life.membership.roster()) < life.round_terms.min_members:  # this peer has left it
        seconds = life.pace.wait_without_this_peer()
    return (
        f"This site is away, so the others wait up to {duration(seconds)} for it: start it again. "
        "To go on without it, they create a file named go-on in their state directories."
        f"{FOR_ROUNDS.leave_for_good}"
    )


class Departures:
    """The members that have gone before the end of the run, and have not returned.

    Args:
        lists_sites: whether the configuration names all sites, so that each can find the others.
    """

    def __init__(self, life: Lifecycle, *, lists_sites: bool) -> None:
        self._life = life
        self._lists_sites = lists_sites
        self._gone: dict[PeerId, Farewell | None] = {}

    def note(self, event: MemberChanged) -> None:
        """Take note of a change of a member's status."""
        record = self._life.membership.member_table.get(event.member)
        farewell = read_farewell(record.addrs) if record and event.change == "left" else None
        if farewell is not None or event.change == "dead":
            self._gone[event.member] = farewell
        elif event.change != "suspected":
            self._gone.pop(event.member, None)

    def are_final(self) -> bool:
        """Whether too few members remain, and all the others have left on purpose."""
        membership = self._life.membership
        are_few = len(membership.roster()) < self._life.round_terms.min_members
        return are_few and bool(membership.left()) and not membership.away()

    def warnings(self, *, is_exchanging: bool) -> Iterator[WarningIssued]:
        """Yield a warning for each that has failed, or that this peer now has to wait for."""
        life = self._life
        needed = life.round_terms.min_members
        waits = is_exchanging and len(life.membership.roster()) < needed
        for member, farewell in self._gone.items():
            if life.round > life.total or not (waits or farewell in _FAILURES):
                continue
            what = "does not answer" if farewell is None else (_FAILURES | _OTHERS)[farewell]
            effect = f" Nothing is averaged until {needed} members run." if waits else ""
            message = f"In round {life.round}, {member} {what}.{effect}{self._advice(member)}"
            yield WarningIssued(f"{member} {what}", message)

    def _advice(self, member: PeerId) -> str:
        farewell = self._gone[member]
        if farewell is None and self._is_behind_lost_relay(member):
            return LOST_RELAY
        hint = f" {STOP_TOGETHER}" if farewell is Farewell.ENDED else ""
        if farewell is None and self._has_lost_all():
            hint = " No other site answers either, so this site's link may carry nothing."
        return f"{hint} That site's output has the details; start it again.{self._how_to_return()}"

    def _is_behind_lost_relay(self, member: PeerId) -> bool:
        """Whether a member was reached through a relay, and this peer has none any more."""
        membership = self._life.membership
        addrs = membership.addrs(member)
        had_relay = is_hidden(addrs) and not lacks_relay(addrs)
        return had_relay and lacks_relay(membership.addrs(membership.local))

    def _has_lost_all(self) -> bool:
        """Whether several members have fallen silent, and none is left."""
        membership = self._life.membership
        return len(membership.dead() - membership.revoked()) > 1 and len(membership.roster()) <= 1

    def _how_to_return(self) -> str:
        """Advise this peer's address, without which the first site would begin a new swarm."""
        addrs = self._life.membership.addrs(self._life.membership.local)
        if self._lists_sites or not addrs or is_hidden(addrs):
            return ""
        return " If it has lost its state directory, give it this site's address and the secret."


def describe_finished_run(config: PeerConfig, last_round: int, advice: Advice) -> str:
    """Say why a peer that was started after its run's last round has nothing to train."""
    planned = config.federate.total_round_num
    if last_round < planned:
        return (
            f"This run has stopped early after round {last_round} (federate.patience), so there "
            "is nothing to train, and the model holds the result."
        )
    linger = config.bittorrent.linger if config.bittorrent.enable else 0
    stays = (
        f" This peer stays for up to {duration(linger)}, in case others lack the model. "
        "`p2pfl-torrent export` writes it to a file at once."
    )
    return (
        f"All {planned} rounds of this run are done, so there is nothing to train, and the model "
        "holds the result. To train on, raise federate.total_round_num at every "
        f"peer{advice.lengthen_training}. To start over, give every peer a new swarm.name and a "
        "new state_dir, and copy its identity.key into that directory. With the files of "
        f"init, `p2pfl-torrent next --fresh` does that for you.{stays if linger else ''}"
    )
