"""Keeps a site in contact with the others until it has the result (docs/specs/agreement.md)."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

import trio

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.core.agreement import messages
from p2pfl_torrent.core.agreement.meeting_terms import is_meeting
from p2pfl_torrent.core.agreement.messages import Ask, Declined, Present, Result, Status
from p2pfl_torrent.core.errors import JoinError, P2PFLError, SumError
from p2pfl_torrent.core.lifecycle.backoff import doubling_pauses
from p2pfl_torrent.core.lifecycle.gathering import LATER_REMINDER
from p2pfl_torrent.core.membership import member_messages
from p2pfl_torrent.core.membership.member_table import MAX_MEMBERS
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import decode_terms
from p2pfl_torrent.overlay.identity import is_peer_id
from p2pfl_torrent.peer.agreement.collecting import Attempt, Contribution
from p2pfl_torrent.peer.agreement.directory import CALL_AGREE, Directory
from p2pfl_torrent.peer.agreement.meeting_log import MeetingLog
from p2pfl_torrent.peer.node import agreement_requests
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.refusals import MAX_REASON, MAX_REPORTS, other_swarm_reason
from p2pfl_torrent.peer.node.swarm_discovery import (
    IS_AGREEING,
    load_known_members,
    members_handler,
    parse_nodes,
)
from p2pfl_torrent.store import StoreError
from p2pfl_torrent.store.stored_agreement import save_agreement
from p2pfl_torrent.wording import duration, printable, some_of

PAUSE = 2.0  # seconds between two visits of a peer while nothing changes
PAUSE_PER_CONTACT = 0.02  # seconds; a site makes at most 50 visits in a second
RETRY_PAUSE = 0.2  # seconds after a failed attempt; doubles each time
LONGEST_RETRY_PAUSE = 10.0
LINGER = 60.0  # seconds that a site with the result stays for others; later, the run serves them
KNOWS_RUN = (
    "knows a run of this name that has agreed, so this site waits for its result. A bootstrap node "
    "forgets a stopped run within two minutes."
)

QUIET_SECONDS = 3.0  # in which sites that start together fail to reach each other
QUIET_ATTEMPTS = 2  # that may fail only because two sites lead at once
MAX_PROBLEMS = 16  # that are kept and shown of all unlisted peers together


@dataclass(slots=True)
class _Contact:
    """A peer that this site visits. It has a status while it responds as a site that agrees."""

    addresses: Sequence[str] = ()
    status: Status | None = None
    is_due: trio.Event = field(default_factory=trio.Event)
    is_informed: bool = False  # that this site has the result
    may_know_run: bool = False  # one with a result; a configured peer may until its first visit

    @property
    def is_done(self) -> bool:
        """Whether it needs nothing more from this site."""
        return self.status is None or (self.status.has_result and self.is_informed)


class Meeting:
    """Gets the result from a site that has it, or else together with all expected sites.

    Args:
        own: None if the sites have agreed before, so that this site must not contribute again.
        digest: of the result, if the stored run requires a certain one.
        show: prints a line.
    """

    def __init__(
        self, local: LocalPeer, own: Contribution | None, digest: str, show: Callable[[str], None]
    ) -> None:
        self._local = local
        self._own = own
        self._digest = digest
        self._show = show
        self._directory = Directory(local)
        self._notices = WaitNotices(local.config, local.id, own.offer.expected if own else 0, show)
        self._log = MeetingLog(local)
        self._entries = {
            **load_known_members(local.state_dir),
            **parse_nodes(local.config.network.bootstrap),
        }
        self._contacts: dict[PeerId, _Contact] = {}
        self._lead: PeerId | None = None  # the only site that may collect this site's input now
        self._offers_made = 0
        self._result: Result | None = None
        self._failure: P2PFLError | None = None
        self._fetching = trio.Lock()
        self._changed = trio.Event()
        self._has_reached_entry = trio.Event()
        self._announced = self._status()

    async def run(self) -> Result:
        """Return the result, which is then in the state directory.

        Raises:
            JoinError: too few sites came in time, or the run has begun without an agreement.
            SumError: the sites' calls do not fit together.
        """
        async with self._log.recording():
            return await self._meet()

    async def _meet(self) -> Result:
        self._serve()
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._local.admission.run, self)
            self._nursery.start_soon(self._become_reachable)
            self._add_contacts(self._entries)
            with trio.move_on_at(self._notices.deadline):
                await self._wait_for_result()
            if self._result is not None:
                await self._linger()
            self._nursery.cancel_scope.cancel()
        if self._result is None:
            raise self._failure or JoinError(self._notices.describe_timeout(self._present()))
        return self._result

    def _serve(self) -> None:
        local = self._local
        agreement_requests.serve(local.host, self._answer)
        handler = members_handler(local.host, self._answer_member)
        local.host.set_handler(member_messages.PROTOCOL_ID, handler)
        local.traversal.introduce_with(self._directory.introduce)
        local.traversal.on_change = self._visit_all_soon
        local.admission.on_refusal = self.admission_changed
        local.relay_for(lambda *ids: self._present().keys() >= set(ids))

    def admission_changed(self, peer: PeerId, refusal: str | None) -> None:
        """As ``AdmissionListener.admission_changed``."""
        if refusal is not None:
            self._notices.note_refusal(peer, refusal)

    async def _become_reachable(self) -> None:
        await self._has_reached_entry.wait()  # the test uses the nodes that are connected
        await self._local.traversal.wait_for_first_result()

    # --- this site's state -------------------------------------------------------------------

    def _present(self) -> dict[PeerId, Status]:
        return {peer: each.status for peer, each in self._contacts.items() if each.status}

    def _status(self) -> Status:
        is_ready = self._own is not None and 1 + len(self._present()) >= self._own.offer.expected
        return Status(is_ready, self._lead == self._local.id, self._result is not None)

    def _note_change(self) -> None:
        self._changed.set()
        if (status := self._status()) != self._announced:
            self._announced = status
            self._visit_all_soon()

    async def _wait_for_change(self) -> None:
        with trio.move_on_after(PAUSE):
            await self._changed.wait()
        self._changed = trio.Event()

    def _fail(self, error: P2PFLError) -> None:
        self._failure = self._failure or error
        self._note_change()

    def _keep(self, result: Result) -> None:
        """Store a result before any other site can get it, so that a restart makes no second."""
        if self._result is None:
            save_agreement(self._local.state_dir, result)
            self._result = result
            self._note_change()

    async def _wait_for_result(self) -> None:
        pauses = doubling_pauses(RETRY_PAUSE, LONGEST_RETRY_PAUSE)
        while self._result is None and self._failure is None:
            if self._local.lan is not None:
                self._add_contacts(parse_nodes(await self._local.lan.first_addresses()))
            self._notices.show_news(self._present())
            self._log.note_present(self._present())
            if self._own is None or not self._should_lead():
                await self._wait_for_change()
            elif not await self._collect(self._own):
                await trio.sleep(next(pauses) * self._local.rng.uniform(0.5, 1))

    def _may_have_agreed(self) -> bool:
        """Whether a result may exist, so that this site must neither lead nor contribute."""
        return self._result is not None or any(
            each.may_know_run or (each.status and each.status.has_result)
            for each in self._contacts.values()
        )

    def _should_lead(self) -> bool:
        has_rival = any(
            status.is_collecting or (status.is_ready and site < self._local.id)
            for site, status in self._present().items()
        )
        is_free = self._lead is None and not self._may_have_agreed()
        return is_free and self._status().is_ready and not has_rival

    async def _collect(self, own: Contribution) -> bool:
        """Lead one attempt, and return whether this site has the result."""
        self._lead = self._local.id
        self._note_change()
        attempt = Attempt([self._local.id, *self._present()], own, self._send)
        if (result := await attempt.run()) is not None:
            self._keep(result)
        else:
            self._notices.note_failed_attempt(attempt.problem)
        self._lead = None
        self._note_change()
        return self._result is not None

    async def _linger(self) -> None:
        async def until_all_are_done() -> None:
            while not all(contact.is_done for contact in self._contacts.values()):
                await self._wait_for_change()

        with trio.move_on_after(PAUSE) as at_first:
            await until_all_are_done()
        if at_first.cancelled_caught:
            self._show(f"stays for up to {duration(LINGER)}, until the others have the agreement")
            with trio.move_on_after(LINGER):
                await until_all_are_done()

    # --- visits ------------------------------------------------------------------------------

    def _add_contacts(self, peers: Mapping[PeerId, Sequence[str]]) -> None:
        for peer, addresses in peers.items():
            has_room = len(self._contacts) < MAX_MEMBERS
            is_new = peer not in self._contacts and peer != self._local.id and is_peer_id(peer)
            if is_new and has_room and not self._nursery.cancel_scope.cancel_called:
                self._contacts[peer] = _Contact(may_know_run=peer in self._entries)
                self._nursery.start_soon(self._follow, peer, self._contacts[peer])
            if addresses and (contact := self._contacts.get(peer)):
                known = dict.fromkeys([*self._entries.get(peer, ()), *addresses])
                contact.addresses = tuple(known)[: messages.MAX_ADDRESSES]

    def _visit_all_soon(self) -> None:
        for contact in self._contacts.values():
            contact.is_due.set()

    async def _follow(self, peer: PeerId, contact: _Contact) -> None:
        """Visit a peer again and again, as long as it is configured or agrees."""
        while True:
            contact.is_due = trio.Event()
            try:
                await self._visit(peer, contact)
            except (JoinError, StoreError) as error:
                return self._fail(error)
            self._note_change()
            await trio.sleep(PAUSE_PER_CONTACT * len(self._contacts))
            with trio.move_on_after(PAUSE):
                await contact.is_due.wait()
            if not (contact.status or contact.is_due.is_set() or peer in self._entries):
                del self._contacts[peer]
                return None

    async def _visit(self, peer: PeerId, contact: _Contact) -> None:
        offers_before = self._offers_made
        response = None
        if contact.status is not None or await self._look_at(peer, contact):
            addresses = self._local.traversal.addrs[: messages.MAX_ADDRESSES]
            ask = Ask(self._status(), addresses)
            response = await self._send(peer, ask)
            contact.is_informed = ask.status.has_result
        status = None
        if isinstance(response, Present):
            status = response.status
            self._add_contacts(response.others)
        contact.status = status
        if status is not None and status.has_result:
            await self._fetch(peer, self._digest)
        # A response from before the lead's latest request says nothing about that attempt.
        elif peer == self._lead and offers_before == self._offers_made:
            if status is None or not status.is_collecting:
                self._lead = None

    async def _look_at(self, peer: PeerId, contact: _Contact) -> bool:
        """Use what a peer knows, and return whether it is a site to agree with."""
        found = await self._directory.look_at(peer, contact.addresses)
        contact.may_know_run = found.shows_agreed_run
        if peer in self._entries:
            wait = f"{peer} {KNOWS_RUN}" if found.shows_agreed_run else ""
            self._notices.note(peer, found.problem or wait)
            if not found.problem:
                self._has_reached_entry.set()
        self._add_contacts(found.others)
        if found.digest:
            await self._fetch(peer, self._digest or found.digest)
        return found.is_agreeing and self._may_contribute(peer)

    def _may_contribute(self, peer: PeerId) -> bool:
        config = self._local.config
        return not config.federate.secure_sums or peer in config.security.allow

    async def _fetch(self, site: PeerId, digest: str) -> None:
        async with self._fetching:
            if self._result is None:
                result = await self._send(site, messages.Fetch())
                if isinstance(result, Result) and digest in ("", result.digest):
                    self._keep(result)

    async def _send(self, site: PeerId, request: messages.Request) -> messages.Response | None:
        if site == self._local.id:
            return await self._answer(site, request)
        addresses = self._contacts[site].addresses if site in self._contacts else ()
        return await agreement_requests.send(self._local.host, site, addresses, request)

    # --- responses ---------------------------------------------------------------------------

    def _answer_member(
        self, request: member_messages.MemberRequest, peer: PeerId
    ) -> member_messages.Refused:
        refusal = self._directory.answer(request)
        if refusal.reason == CALL_AGREE:
            self._notices.note_refusal(peer, "its program must call agree, too")
        elif refusal.reason == IS_AGREEING:
            self._add_contacts({peer: ()})  # it may have the result
        elif isinstance(request, member_messages.Join):
            if not is_meeting(theirs := decode_terms(request.terms)):
                ours = self._local.config.swarm.name
                self._notices.note_refusal(peer, other_swarm_reason(ours, theirs.name))
        return refusal

    async def _answer(self, site: PeerId, request: messages.Request) -> messages.Response:
        if isinstance(request, messages.Fetch):
            return self._result or Declined()
        if self._own is None:
            return Declined()
        if not self._may_contribute(site):
            self._notices.note_refusal(site, "with secure sums, it must be in security.allow")
            return Declined()
        if isinstance(request, Ask):
            return self._answer_ask(site, request)
        if self._may_have_agreed():
            return Declined()
        if isinstance(request, messages.Begin) and self._lead in (None, site):
            self._add_contacts({site: ()})  # only a visit releases this site again
            self._lead = site
            self._offers_made += 1
            return self._own.offer
        return await self._answer_lead(self._own, request) if site == self._lead else Declined()

    def _answer_ask(self, site: PeerId, ask: Ask) -> Present:
        self._add_contacts({site: ask.addresses})
        if (contact := self._contacts.get(site)) and contact.status != ask.status:
            contact.is_due.set()
            if contact.status and ask.status.has_result:  # it may have left before the next visit
                contact.status = ask.status
                self._note_change()
        present = list(self._present())
        chosen = self._local.rng.sample(present, min(messages.MAX_HINTS, len(present)))
        others = {peer: tuple(self._contacts[peer].addresses) for peer in chosen}
        return Present(self._status(), others)

    async def _answer_lead(self, own: Contribution, request: messages.Request) -> messages.Response:
        try:
            match request:
                case messages.Collect():
                    return await own.values(request.keys)
                case messages.Unmask():
                    return own.pads(request.keys)
                case messages.Abort():
                    self._fail(SumError(printable(request.reason)))
        except StoreError as error:
            self._fail(error)
        return Declined()


class WaitNotices:
    """Prints a line when a wait changes.

    Args:
        expected: the number of sites; 0 if this site only waits for a member with the result.

    Attributes:
        deadline: when the wait ends.
    """

    def __init__(
        self, config: PeerConfig, local: PeerId, expected: int, show: Callable[[str], None]
    ) -> None:
        self._seconds = config.federate.join_timeout
        self._began = trio.current_time()
        self.deadline = self._began + self._seconds
        listed = dict.fromkeys([*config.swarm.sites.values(), *config.security.allow])
        self._others = [peer for peer in listed if peer != local]
        self._expected = expected
        self._show = show
        self._local = local
        self._failed_attempts = 0
        self._problems: dict[PeerId, str] = {}
        self._known = {local, *listed, *parse_nodes(config.network.bootstrap)}
        self._shown: dict[PeerId | None, set[str]] = {}  # all strangers share the key None
        self._last_wait = ""
        self._remind_at = self._began

    def note(self, peer: PeerId, problem: str) -> None:
        """Keep why a peer does not take part; an empty text withdraws that."""
        self._problems.pop(peer, None)
        if problem and (peer in self._known or len(self._problems) < MAX_PROBLEMS):
            self._problems[peer] = printable(problem)

    def note_failed_attempt(self, reason: str) -> None:
        """Keep why an attempt that this site has led gave no result."""
        self._failed_attempts += 1
        if self._failed_attempts > QUIET_ATTEMPTS:
            self.note(self._local, f"The last attempt to agree failed: {reason}.")

    def note_refusal(self, peer: PeerId, reason: str) -> None:
        """Print at once that this site has refused a peer."""
        problem = printable(f"{peer} was refused: {reason[:MAX_REASON]}")
        self.note(peer, problem)
        self._show_once(peer, problem)

    def show_news(self, present: Collection[PeerId]) -> None:
        """Print what has changed, given the other sites that are here."""
        now = trio.current_time()
        wait = self._describe(present)
        if wait != self._last_wait or now >= self._remind_at:
            self._last_wait = wait
            self._remind_at = now + LATER_REMINDER
            self._show(f"waits up to {duration(round(self.deadline - now))} to agree: {wait}")
        if now >= self._began + QUIET_SECONDS:
            for peer, problem in self._known_first():
                self._show_once(peer, problem)

    def _known_first(self) -> list[tuple[PeerId, str]]:
        return sorted(self._problems.items(), key=lambda item: item[0] not in self._known)

    def _show_once(self, peer: PeerId, problem: str) -> None:
        is_known = peer in self._known
        shown = self._shown.setdefault(peer if is_known else None, set())
        if problem not in shown and len(shown) < (MAX_REPORTS if is_known else MAX_PROBLEMS):
            shown.add(problem)
            self._show(problem)

    def describe_timeout(self, present: Collection[PeerId]) -> str:
        """Return the error for the end of the wait."""
        problems = (text for peer, text in self._known_first() if peer not in present)
        return (
            f"There was no agreement within {self._seconds:g} s (federate.join_timeout): "
            f"{self._describe(present)}. Start all sites, each with the same call of agree. "
            f"{next(problems, '')}"
        ).rstrip()

    def _describe(self, present: Collection[PeerId]) -> str:
        if not self._expected:
            return "a member that has the run's agreement must be running"
        text = f"{1 + len(present)} of {self._expected} sites are here"
        missing = [peer for peer in self._others if peer not in present]
        return f"{text}; missing: {some_of(missing)}" if missing else text
