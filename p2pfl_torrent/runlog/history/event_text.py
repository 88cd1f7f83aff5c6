"""Describes the events of one peer, in one line each."""

from p2pfl_torrent.core import user_events as events
from p2pfl_torrent.core.round_report import NameOf, describe_result
from p2pfl_torrent.wording import (
    NO_DEADLINE,
    counted,
    describe_slow_training,
    describe_weak_links,
    duration,
    milliseconds,
    rate,
    size,
    some_of,
    sorted_names,
    with_names,
)

MEMBER_CHANGES = {
    "joined": "has joined", "suspected": "has not answered for a while",
    "dead": "is considered dead: it answers no member", "left": "has left", "returned": "is back",
}  # fmt: skip
ABSENCE_CAUSES = {
    "silent": "does not answer", "stopped": "was stopped", "failed": "ended with an error",
    "starting": "is starting again", "stuck": "its program is stuck", "full": "its disk is full",
}  # fmt: skip
DROP_ADVICE = "To leave a site out for good, begin a new run with `p2pfl-torrent next --drop`."
DEADLINE_REASONS = {
    "quorum": "enough peers have finished training",
    "train_timeout": "the time for training is over",
    "extension": "too little had arrived, so it was given more time",
    "resumed": "no member is at work any more",
}


def describe_event(event: events.PeerEvent, name_of: NameOf) -> str | None:
    """Describe an event in one line, without its peer; None for very frequent events."""
    match event:
        case events.Joined():
            members = counted(event.members, "member")
            choice = event.choice and f"; {event.choice}"
            name = event.names.get(event.peer, event.peer)
            return f"joined swarm {event.swarm[:8]} with {members} as {name}{choice}"
        case events.WaitingForMembers() if event.members >= event.wanted:
            text = f"{_waits_up_to(event.in_seconds)} for the other members' current model"
            return f"{text}. {event.advice}" if event.advice else text
        case events.WaitingForMembers():
            return _describe_wait(event, name_of)
        case events.WaitingForWork():
            return _describe_work(event, name_of)
        case events.WaitingForAbsent():
            return f"{describe_absence(event, name_of)}. {_advise_on_absence(event)}"
        case events.WaitingForData():
            return _describe_standstill(event, name_of)
        case events.WaitingToLeave():
            return _describe_stay(event, name_of)
        case events.JoinRefused():
            return f"refused {name_of(event.peer)}: {event.reason}"
        case events.MemberChanged(is_revoked=True):
            return f"{name_of(event.member)} was revoked, or its invitation has ended"
        case events.MemberChanged():
            return f"{name_of(event.member)} {MEMBER_CHANGES.get(event.change, event.change)}"
        case events.EdgeChanged(change="open"):
            took = "" if event.seconds is None else f" in {milliseconds(event.seconds)}"
            through = event.via and f" through {_host_in(event.via, name_of)}"
            return f"is connected to {name_of(event.neighbour)}{through}{took}"
        case events.EdgeChanged(change="unreachable"):
            return f"cannot reach {name_of(event.neighbour)}, which is there: {event.reason}"
        case events.PeerDiscovered():
            where = _host_in(event.address, name_of)
            return f"found {name_of(event.peer)} on this network, at {where}"
        case events.ReachabilityChanged():
            return _describe_reachability(event, name_of)
        case events.EdgeChanged():
            reason = event.reason and f": {event.reason}"
            return f"is no longer connected to {name_of(event.neighbour)}{reason}"
        case events.StateProgress(done=0):
            return f"begins to download the current model, {size(event.total)}"
        case events.StateProgress():
            speed = rate(event.done / event.seconds) if event.seconds else "-"
            return (
                f"has downloaded {size(event.done)} of {size(event.total)} of the current model, "
                f"from {counted(len(event.members), 'member')} at {speed}"
            )
        case events.RoundStarted():
            members = counted(event.members, "member")
            return f"round {event.round} begins from model {event.model_hash[:8]} with {members}"
        case events.ImportanceSwitched():
            return f"ranks chunks by {event.method} from round {event.round}: {event.why}"
        case events.TrainingGivenUp():
            rounds = some_of([str(round) for round in event.rounds])
            return f"gives up {event.share:.0%} of its training of round {rounds}: {event.reason}"
        case events.BlockRefused():
            return (
                f"rejected a block of {name_of(event.owner)}'s chunk {event.chunk} "
                f"from {name_of(event.sender)}: its hash is wrong"
            )
        case events.UpdateRefused():
            return (
                f"excluded {counted(event.chunks, 'chunk')} of {name_of(event.owner)}'s update "
                f"from round {event.round}: {event.reason}"
            )
        case events.AverageRejected():
            return (
                f"{'could not reject' if event.used else 'did not use'} "
                f"{name_of(event.member)}'s average of "
                f"{counted(event.chunks, 'chunk')} in round {event.round}: {event.reason}"
            )
        case events.PeerDropped():
            how_long = f" for {event.seconds:.0f} s" if event.seconds else ""
            return f"ignores {name_of(event.peer)}{how_long}: {event.reason}"
        case events.DeadlineSet(is_configured=True) if event.in_seconds < NO_DEADLINE:
            why = DEADLINE_REASONS.get(event.why, event.why)
            return f"round {event.round} closes within {event.in_seconds:.0f} s: {why}"
        case events.RoundFinished():
            report = event.report
            outcome = "finished" if report.next_round > report.round else "stays open"
            return f"round {report.round} {outcome}: {describe_result(report, name_of)}"
        case events.ScoresShown():
            scores = ", ".join(f"{name} {value:.4g}" for name, value in event.scores.items())
            when = f"after round {event.round}" if event.round else "before the rounds"
            return f"{name_of(event.member)} shows {scores} {when}"
        case events.StorageChanged():
            detail = event.detail and f": {event.detail}"
            return f"the state directory is {event.change}{detail}"
        case events.WarningIssued():
            return f"warning: {with_names(event.message, name_of)}"
        case events.SlowTraining():
            return describe_slow_training(
                name_of(event.member), event.rounds, event.seconds, event.waited
            )
        case events.Participation():
            return _describe_participation(event, name_of)
        case events.Left():
            return "has finished" if event.reason == "finished" else f"stopped: {why_left(event)}"
    return None


def is_same_warning(message: str, other: str) -> bool:
    """Return whether two messages differ at most by further sentences at the end of one."""
    shorter, longer = sorted((message, other), key=len)
    return f"{longer} ".startswith(f"{shorter} ")


def why_left(event: events.Left) -> str:
    """Return "finished", or the most exact reason for which a peer has stopped."""
    return f"its program raised {event.error}" if event.error else event.reason


def _describe_participation(event: events.Participation, name_of: NameOf) -> str:
    parts = []
    for number in sorted(set(event.counted.values()), reverse=True):
        names = [name_of(member) for member, count in event.counted.items() if count == number]
        is_all = len(names) == len(event.counted) + event.never_joined > 1
        parts.append(
            f"{'every site' if is_all else some_of(sorted_names(names))} counted in {number}"
        )
    for round in sorted(set(event.last_counted.values())):
        names = [name_of(member) for member, last in event.last_counted.items() if last == round]
        parts.append(
            f"the model has no training of {some_of(sorted_names(names))} after round {round}"
        )
    if event.never_joined:
        parts.append(f"{counted(event.never_joined, 'site')} never joined")
    if event.unknown:
        parts.append(f"this site's record lacks the other {counted(event.unknown, 'round')}")
    text = f"of {counted(event.rounds + event.unknown, 'round')}, {'; '.join(parts)}"
    losses = describe_weak_links(event.from_other_model, event.cut_off, event.silent, name_of)
    return f"{text}, but {losses}. {event.advice}".rstrip() if losses else text


def _describe_work(event: events.WaitingForWork, name_of: NameOf) -> str:
    slowest_first = sorted(event.usual_seconds.items(), key=lambda item: -item[1])
    members = [f"{name_of(member)} ({_usual_time(seconds)})" for member, seconds in slowest_first]
    advice = _how_to_limit(event.key)
    if event.advises_min_work:  # "lower", because the slow site may have set the key for itself
        advice = "a slow machine can lower federate.min_work (docs/how-to/deadline.md)"
    if event.key == "bittorrent.linger":
        advice = f"with {event.key}: 0, it would leave them without the final model"
    if event.go_on_file:
        advice += (
            f". To go on without {name_of(slowest_first[0][0])} now, write {slowest_first[0][0]} "
            f"into the file {event.go_on_file} here. Half of all sites must do so."
        )
    if event.are_needed:
        advice = f"too few sites would remain for a secure sum. {DROP_ADVICE}"
    limit = f" up to {duration(event.in_seconds)}" if event.in_seconds else ""
    return f"round {event.round}: waits{limit} for {some_of(members)}; {advice}"


def _how_to_limit(key: str) -> str:
    return f"{'a deadline' if key == 'bittorrent.timeout' else key} can limit this wait"


def _waits_up_to(seconds: float) -> str:
    return f"waits up to {duration(max(1.0, seconds))}"


def _usual_time(seconds: float) -> str:
    return f"has trained for up to {duration(seconds)}" if seconds else "still training"


def _describe_standstill(event: events.WaitingForData, name_of: NameOf) -> str:
    whom = some_of(sorted_names(map(name_of, event.members))) if event.members else "other sites"
    return (
        f"round {event.round}: {_waits_up_to(event.in_seconds)} for data from {whom}, "
        f"whose output may show the cause; {_how_to_limit(event.key)}"
    )


def _describe_stay(event: events.WaitingToLeave, name_of: NameOf) -> str:
    whom = some_of(sorted_names(map(name_of, event.members))) if event.members else "other sites"
    advice = f"create the file {event.go_on_file}"
    if not event.go_on_file:
        advice = "stop this program: `p2pfl-torrent export` writes the model"
    return (
        f"stays for {whom}, which may lack the last model. Without progress, it leaves in "
        f"{duration(event.in_seconds)} (bittorrent.linger). To leave now, {advice}"
    )


def describe_absence(event: events.WaitingForAbsent, name_of: NameOf) -> str:
    """Describe for which absent members a round waits, and for how long."""
    members = [f"{name_of(m)} ({ABSENCE_CAUSES.get(why, why)})" for m, why in event.causes.items()]
    return f"round {event.round}: {_waits_up_to(event.in_seconds)} for {some_of(members)}"


def _advise_on_absence(event: events.WaitingForAbsent) -> str:
    is_full = "full" in event.causes.values()
    if is_full and not (event.go_on_file or event.end_file):
        return f"Too few sites would remain for an average, so make room there. {DROP_ADVICE}"
    limit = "Or make room on that disk" if is_full else "federate.absence_timeout limits this wait"
    if not event.go_on_file:
        file = event.end_file or "go-on in the state directory"  # older logs lack the path
        return (
            "Too few sites remain for an average, so start the others again. To end with the last "
            f"average, create the file {file} here. {DROP_ADVICE}"
        )
    return (
        f"To go on now, create the file {event.go_on_file} here. Half of the waiting sites must do "
        f"so. {limit}."
    )


def _describe_wait(event: events.WaitingForMembers, name_of: NameOf) -> str:
    needed, names = event.wanted - event.members, list(map(name_of, event.missing))
    whom = counted(needed, "more member")
    if len(names) >= needed:
        whom = some_of(names) if len(names) == needed else f"{needed} of {some_of(names)}"
    here = f"{event.members} of {event.wanted} are here"
    text = f"{_waits_up_to(event.in_seconds)} for {whom}: {here}"
    if 0 < len(names) < needed:  # the others are online, and still download the model
        text += f"; {some_of(names)} {'is' if len(names) == 1 else 'are'} missing"
    if downloading := list(map(name_of, event.downloading)):
        verb = "downloads" if len(downloading) == 1 else "download"
        text += f"; {some_of(downloading)} {verb} the model from this site"
    if refused := list(map(name_of, event.refused)):
        text += f"; {some_of(refused)} {'was' if len(refused) == 1 else 'were'} refused"
    return f"{text}{event.advice and f'. {event.advice}'}"


def _describe_reachability(event: events.ReachabilityChanged, name_of: NameOf) -> str:
    if event.status == "open":
        return f"can be dialled from outside at {event.address}"
    state = "cannot be dialled" if event.status == "hidden" else "may not be reachable"
    if event.reason:
        return f"{state} from outside, and has lost its relay: {event.reason}"
    if not event.relays:
        return f"{state} from outside and has no relay: it reaches only members that can be dialled"
    hosts = dict.fromkeys(_host_in(relay, name_of) for relay in event.relays)
    return f"{state} from outside: others come through {' and '.join(hosts)}"


def _host_in(address: str, name_of: NameOf) -> str:
    """Return the host name or IP address in a multiaddr, or else the name of its peer."""
    kind, _, rest = address.removeprefix("/").partition("/")
    value = rest.partition("/")[0]
    return name_of(value) if kind == "p2p" else value
