"""Chooses the swarm that a peer joins, and answers other peers that look for the same one.

Peers that list each other in ``network.bootstrap`` may start at the same time, in any order. They
must find each other although none of them is in a swarm yet.
"""

import dataclasses
import math
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from p2pfl_torrent.config import PeerConfig, SiteNames, explain_differences
from p2pfl_torrent.config.metric_settings import direction_warning, require_direction
from p2pfl_torrent.config.open_keys import proposes_rounds, with_rounds
from p2pfl_torrent.config.swarm_terms import adopt_join_timeout, swarm_terms
from p2pfl_torrent.config.term_differences import explain_stored_differences
from p2pfl_torrent.core.errors import GenesisMismatchError, JoinError, RemoteProtocolError
from p2pfl_torrent.core.membership.member_messages import (
    Join,
    MemberRequest,
    MemberResponse,
    Refused,
    Welcome,
    check_terms,
)
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.program.step_plan import NEEDS_LAST_ROUND
from p2pfl_torrent.core.round.plan import frozen_bits
from p2pfl_torrent.core.run_length import is_unlimited
from p2pfl_torrent.core.terms.genesis import (
    Genesis,
    PreviousRun,
    Terms,
    decode_genesis,
    decode_terms,
    encode_terms,
)
from p2pfl_torrent.core.terms.meanings import not_compared, without_extra_state
from p2pfl_torrent.core.user_events import StorageChanged, WarningIssued
from p2pfl_torrent.drivers.interfaces import EdgeClosedError
from p2pfl_torrent.overlay.host import Host
from p2pfl_torrent.peer.joining.agreed_result import result_for_run, take_over, with_result
from p2pfl_torrent.peer.joining.early_start import NEWCOMER_WAITS, EarlyStart
from p2pfl_torrent.peer.joining.start_weights import (
    is_first_listed,
    link_previous_run,
    start_weights_error,
    warn_of_other_start,
)
from p2pfl_torrent.peer.joining.swarm_setup import (
    SwarmSetup,
    adapt_setup,
    terms_as_adopted,
    terms_by_rules,
)
from p2pfl_torrent.peer.node.lan_search import LanSearch
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.peer.node.refusals import Refusals
from p2pfl_torrent.peer.node.swarm_discovery import (
    JOIN_TIMEOUT,
    NOT_STARTED,
    BootstrapUnreachableError,
    OtherRunError,
    SwarmInfo,
    ask_peer,
    find_other_schedule,
    find_started_swarm,
    find_swarm,
    load_known_members,
    members_handler,
    mismatch_error,
    new_swarm,
    offer_swarm,
    parse_bootstrap,
    sample_addresses,
)
from p2pfl_torrent.protocols.member_protocol import PROTOCOL_ID
from p2pfl_torrent.store import StoreError, delete_swarm, has_finished_round, load_genesis
from p2pfl_torrent.store.restart_files import load_plans
from p2pfl_torrent.store.stored_genesis import holds_open_run
from p2pfl_torrent.store.upgrade.format_2 import upgrade_directory, upgrade_genesis
from p2pfl_torrent.wording import some_of

OLD_RULES_WARNING = (
    "An earlier version of p2pfl-torrent has begun this swarm, and it keeps that version's rules. "
    "They treat the model's buffers, such as BatchNorm's running statistics, as weights, which can "
    "ruin the model. Begin a new swarm, with another swarm.name and state_dir at every "
    "peer."
)
TOO_FEW_STEPS = (
    "This site has {0} steps, but the swarm has {1} rounds, and with secure sums no site can sit a "
    "round out. Let this site take {1} steps or more, or set rounds to {0} or less at every site."
)
MAX_ADOPTIONS = 8  # of other terms in one search; honest peers agree after two or three
RESUMES_ALONE = "This site resumes its stored run, although the sites that answer are in another."
NEW_DIRECTORY = "set a new state_dir, and copy identity.key into it to keep the PeerId"

Finder = Callable[..., Awaitable[SwarmInfo]]
"""Searches once, given this peer's terms, its proposal, and the keyword ``is_restart``."""


class SwarmSearch:
    """Finds the swarm that a peer was in before a restart, one that others know, or starts one.

    Args:
        model_by_storage: ``setup.model`` under ``RunRules.ties_by_storage``, if that differs.
        setup_of_heir: returns the setup for a swarm that has inherited tensors which are left out.

    Attributes:
        setup: what this peer derives from the swarm's terms.
        known_members: the members' addresses from before a restart.
        refusals: reports the peers that this one refuses, once ``run`` is called.
        steps: the site's, if it cannot sit rounds out. It adopts no more rounds than that.
    """

    def __init__(
        self,
        config: PeerConfig,
        setup: SwarmSetup,
        model_by_storage: ModelSpec | None = None,
        setup_of_heir: Callable[[Terms], SwarmSetup | None] = lambda theirs: None,
    ) -> None:
        self._agreement = result_for_run(config)
        if self._agreement is not None:
            model = with_result(setup.model, self._agreement)
            setup = dataclasses.replace(
                setup, model=model, terms=swarm_terms(config, model, setup.layout)
            )
            model_by_storage = None  # no run with that rule has an agreement
        self.setup = setup
        self.steps: float = math.inf
        self._model_by_storage = model_by_storage
        self._setup_of_heir = setup_of_heir
        self.known_members: Mapping[PeerId, Sequence[str]] = {}
        self.refusals: Refusals
        self._config = config
        self._compared = setup.terms.compared  # before any swarm's terms are adopted
        self._stored: Genesis | None = None  # in the state directory
        self._has_rounds = False  # whether this peer has finished a round of that swarm
        self._previous_run: PreviousRun | None = None
        self._own_rounds = config.federate.total_round_num  # before any swarm's number is adopted

    async def run(self, local: LocalPeer) -> SwarmInfo:
        """Return the swarm to join.

        Raises:
            GenesisMismatchError: the swarm with this name has other terms.
            JoinError: no other peer can be reached.
            StoreError: the stored genesis is damaged, and no other peer knows the swarm; or this
                peer has finished rounds with other terms.
        """
        self.refusals = Refusals(self._config, local.feed.emit, local.host.start_soon)
        local.admission.on_refusal = self.refusals.not_admitted
        try:
            return await self._find(local)
        except JoinError as error:
            self.refusals.report_now()
            if refused := self.refusals.describe_refused():
                raise JoinError(f"{error} {refused}") from None
            raise

    async def _find(self, local: LocalPeer) -> SwarmInfo:
        damage: StoreError | None = None
        try:
            self._stored = load_genesis(local.state_dir)
        except StoreError as error:
            damage = error
        resumed = self._prepare_search(local)
        proposed = resumed or self._propose(local)
        addresses = [
            *self._config.network.bootstrap,
            *sample_addresses(self.known_members, local.rng),
        ]
        if (addresses or local.lan) and self._config.bittorrent.enable:
            is_restart = resumed is not None
            find = self._make_finder(local, addresses, is_restart=is_restart)
            proposed, found = await self._ask_others(local, find, proposed, is_restart=is_restart)
            if not is_restart:
                proposed = _with_preferred_rounds(proposed, found.genesis)
                found = await offer_swarm(local.host, found, proposed)
        else:
            found = new_swarm(proposed)
        if damage is not None:
            if found.genesis == proposed:  # no other peer knows which swarm it was
                raise damage
            detail = "the swarm's genesis; it was fetched again from another peer"
            local.feed.emit(StorageChanged("damaged", detail))
        self._warn_of_terms(local, found.genesis.terms)
        return found

    def _prepare_search(self, local: LocalPeer) -> Genesis | None:
        """Load what earlier starts, runs and ``agree`` have left; return the genesis to resume."""
        resumed = self._resume(local)
        if not self._has_rounds:
            require_direction(self._config)
        self._previous_run = link_previous_run(self._config)
        if self._agreement is not None:
            take_over(local, self._agreement)
        if resumed is not None:
            self.known_members = load_known_members(local.state_dir)
        return resumed

    def _make_finder(self, local: LocalPeer, addresses: list[str], *, is_restart: bool) -> Finder:
        """Return the search that suits this peer: a newcomer only waits for a swarm."""
        early = EarlyStart(
            self._config,
            self.setup.terms.rounds,
            local.id,
            local.feed.emit,
            has_agreed=self._agreement is not None,
            follows_experiment=bool(local.series.numbers),
        )
        self.refusals.is_between_runs = early.has_met_other_run
        if self._config.swarm.newcomer and not is_restart:
            return partial(self._wait_for_swarm, local.host, early)
        # After an experiment, ``early`` repeats the search, and says at once why the site waits.
        is_retried = bool(addresses) and not local.series.numbers
        return partial(
            find_swarm_and_respond,
            local.host,
            addresses,
            refusals=self.refusals,
            attempts=self._config.topology.max_connection_attempts if is_retried else 1,
            past=local.series.past,
            lan=local.lan,
            early=None if self._has_rounds else early,
        )

    async def _ask_others(
        self, local: LocalPeer, find: Finder, proposed: Genesis, *, is_restart: bool
    ) -> tuple[Genesis, SwarmInfo]:
        """Return this peer's proposal, which changes if it adopts other terms, and the swarm."""
        try:
            return proposed, await find(self.setup.terms, proposed, is_restart=is_restart)
        except OtherRunError as error:
            if not self._config.swarm.sites:
                raise JoinError(str(error)) from None
            # A program of several runs passes through its stored ones after a restart.
            local.feed.emit(WarningIssued("other run", f"{RESUMES_ALONE} {error}"))
            return proposed, new_swarm(proposed)
        except GenesisMismatchError as error:
            theirs = error.theirs
            assert isinstance(theirs, Terms)
            if self._has_rounds or not self._adapt_to(theirs):
                raise self._mismatch(theirs, error.where) from None
            return await self._find_with_adopted_terms(local, find)

    def _warn_of_terms(self, local: LocalPeer, terms: Terms) -> None:
        """Warn where the swarm's terms do not do what this site's program expects."""
        if not self.setup.rules.knows_buffers and self.setup.model.float_buffers:
            local.feed.emit(WarningIssued("old rules", OLD_RULES_WARNING))
        if message := direction_warning(self._config, terms.metrics):
            local.feed.emit(WarningIssued("direction", message))
        if names := not_compared(self._compared, terms.compared):
            message = (
                f"This run began without {some_of(names)} in same=, so the sites' values are not "
                "compared. Pass the same names at every site, from the start of a run."
            )
            local.feed.emit(WarningIssued("not compared", message))

    async def _find_with_adopted_terms(
        self, local: LocalPeer, find: Finder
    ) -> tuple[Genesis, SwarmInfo]:
        """Search again, and return this peer's proposal and the swarm.

        Two peers that start together may have adopted each other's terms, and so differ again.
        After a random pause, one of them is first.
        """
        attempts = 0
        while True:
            proposed = self._propose(local)
            try:
                return proposed, await find(self.setup.terms, proposed, is_restart=False)
            except GenesisMismatchError as error:
                attempts += 1
                theirs = error.theirs
                assert isinstance(theirs, Terms)
                if attempts == MAX_ADOPTIONS or not self._adapt_to(theirs):
                    raise self._mismatch(theirs, error.where) from None
                await trio.sleep(local.rng.uniform(0, attempts))

    async def _wait_for_swarm(
        self, host: Host, early: EarlyStart, terms: Terms, proposed: Genesis, *, is_restart: bool
    ) -> SwarmInfo:
        """Wait until another peer has begun the swarm, or proposes one to this peer."""
        responder = JoinResponder(
            terms,
            proposed,
            self.refusals,
            is_restart=is_restart,
            can_start=False,
            adopt=self._inherit,
        )
        host.set_handler(PROTOCOL_ID, members_handler(host, responder.answer))
        while True:
            try:
                found = await find_started_swarm(
                    host, self._config.network.bootstrap, self.setup.terms
                )
            except OtherRunError as error:
                await early.pause_after(error)
                continue
            if found is not None:
                return found
            if responder.announced is not None:  # by a site that cannot be dialled
                return new_swarm(responder.announced)
            await early.pause(NEWCOMER_WAITS)

    def _mismatch(self, theirs: Terms, address: str) -> GenesisMismatchError:
        """Return the error for other terms, with what ``auto`` would adopt left out."""
        ours = terms_as_adopted(self._config, self.setup, theirs)
        ours = adopt_join_timeout(self._config, ours, theirs)
        if proposes_rounds(self._config):
            ours = ours.with_total(theirs.rounds.total)
        return mismatch_error(ours, theirs, SiteNames(self._config).at(address))

    async def settle_rounds(self, local: LocalPeer, swarm: SwarmInfo) -> SwarmInfo:
        """Return the swarm to join, with this peer's number of rounds if that one must yield.

        If this peer has only proposed its number, it takes that of the returned swarm.
        """
        if self._has_rounds:
            return swarm
        if swarm.genesis.has_open_rounds and swarm.genesis != self._stored:
            changed = swarm.genesis.with_rounds_of(self._propose(local))
            swarm = await offer_swarm(local.host, swarm, changed)
        if swarm.genesis.terms.rounds.total <= self.steps:
            self._adopt_rounds(swarm.genesis.terms.rounds.total)
        return swarm

    def _adopt_rounds(self, total: int) -> None:
        if proposes_rounds(self._config):
            if is_unlimited(total):  # before joining, or the members would wait for this site
                raise JoinError(NEEDS_LAST_ROUND)
            self._config = with_rounds(self._config, total)
            self.setup = dataclasses.replace(
                self.setup,
                terms=self.setup.terms.with_total(total),
                config=with_rounds(self.setup.config, total),
            )

    async def prepare_to_join(self, local: LocalPeer, swarm: SwarmInfo) -> None:
        """Check the swarm's schedule, and delete the files of another swarm without a result.

        Raises:
            GenesisMismatchError: this peer has finished no round, and the members have another
                schedule.
            JoinError: no member came with which this peer could compare its schedule; or the swarm
                is that of a later experiment.
            StoreError: this peer has finished rounds in another swarm.
        """
        is_newcomer = swarm.genesis != self._stored
        if is_newcomer and self._has_rounds:
            raise StoreError(
                f"{local.state_dir} holds the state of another swarm or an earlier run than the "
                f"one that {swarm.via} has begun. If the peers there have lost their state, stop "
                "them, delete their state directories except identity.key, and start this peer "
                f"before them. To give up this peer's rounds instead, {NEW_DIRECTORY}."
            )
        is_counted = is_newcomer and not self._config.storage.state_dir
        if is_counted and (warning := local.series.check_number(swarm)):
            local.feed.emit(WarningIssued("other experiment", warning), is_urgent=True)
        if swarm.genesis.terms != self.setup.terms:
            await self._compare_schedules(local, swarm, is_newcomer=is_newcomer)
        if (error := start_weights_error(local, swarm.genesis, self.setup)) is not None:
            if swarm.via is not None:  # so that the member can report whom it waits for in vain
                own = Join(encode_terms(self.setup.terms), self._propose(local).encode(), b"")
                with suppress(EdgeClosedError, RemoteProtocolError):
                    await ask_peer(local.host, swarm.via, (), own, JOIN_TIMEOUT)
            raise error
        if self._previous_run is not None:
            warn_of_other_start(local, swarm.genesis, self._propose(local))
        if is_newcomer and self._stored is not None:
            delete_swarm(local.state_dir)
            self._stored = None

    @property
    def has_joined_before(self) -> bool:
        """After ``prepare_to_join``, whether an earlier start of this peer was in the swarm."""
        return self._stored is not None

    async def _compare_schedules(
        self, local: LocalPeer, swarm: SwarmInfo, *, is_newcomer: bool
    ) -> None:
        ours = self.setup.terms
        theirs = await find_other_schedule(local.host, swarm, ours, is_newcomer=is_newcomer)
        if theirs is not None and not self._has_rounds:  # the members may have added rounds
            if proposes_rounds(self._config) and theirs.rounds.total > self.steps:
                raise JoinError(TOO_FEW_STEPS.format(self.steps, theirs.rounds.total))
            self._adopt_rounds(theirs.rounds.total)
        adopted = self.setup.terms
        if theirs is not None:
            adopted = adopt_join_timeout(self._config, adopted, theirs)
        if adopted != ours:
            ours = adopted
            self.setup = dataclasses.replace(self.setup, terms=ours)
            # A member reports a refusal unless the last request has its terms.
            theirs = await find_other_schedule(local.host, swarm, ours, is_newcomer=is_newcomer)
        if theirs is None:
            return
        if not self._has_rounds:
            nodes = parse_bootstrap(self._config.network.bootstrap)
            listed = (address for peer, address in nodes if peer == swarm.via)
            raise self._mismatch(theirs, next(listed, str(swarm.via)))
        if theirs != ours:
            message = (
                f"Other members have another schedule: {explain_differences(ours, theirs)}. Rounds "
                "can then end with different models. Start all peers with the same values."
            )
            local.feed.emit(WarningIssued("time-outs", message))

    def _resume(self, local: LocalPeer) -> Genesis | None:
        """Return the stored genesis if it fits the configuration, apart from the schedule.

        Raises:
            StoreError: it does not fit, and this peer has finished a round.
        """
        if self._stored is None:
            return None
        # A peer that is open only for its stored run must not give that up for another swarm.
        self._has_rounds = has_finished_round(local.state_dir) or holds_open_run(local.state_dir)
        if self._has_rounds:
            self._compared = without_extra_state(self._compared)
        ours = self.setup.terms
        upgraded = upgrade_genesis(self._stored, partial(terms_by_rules, self._config, self.setup))
        if not ours.is_compatible(upgraded.terms) and not self._adapt_to(upgraded.terms):
            if not self._has_rounds:
                return None
            adopted = terms_as_adopted(self._config, self.setup, upgraded.terms)
            differences = explain_stored_differences(adopted, upgraded.terms)
            raise StoreError(
                f"{local.state_dir} holds the state of another swarm or an earlier run, which had "
                f"other terms: {differences}. To continue that run, use its values. For a new run, "
                f"choose a new swarm.name, {NEW_DIRECTORY}; `p2pfl-torrent next` writes such files."
            )
        if upgraded != self._stored:
            upgrade_directory(local.state_dir, self._stored, upgraded)
            self._stored = upgraded
        plans = load_plans(local.state_dir)
        has_begun = self._has_rounds or plans is not None
        if not has_begun and upgraded.has_open_rounds and upgraded.terms != self.setup.terms:
            return None  # the program may have other steps now
        if has_begun:
            self._adopt_rounds(plans.current.rounds if plans else upgraded.terms.rounds.total)
        return upgraded

    def _propose(self, local: LocalPeer) -> Genesis:
        """Return the genesis of a new swarm."""
        initial_hash = self.setup.start.hash.hex()
        frozen = frozen_bits(self.setup.terms, self.setup.layout, self.setup.model.frozen)
        run_id = self._config.swarm.run_id or secrets.token_hex(16)
        is_preferred = is_first_listed(local) and not self._config.swarm.newcomer
        genesis = Genesis(
            self.setup.terms.with_total(self._own_rounds),
            run_id,
            local.id,
            initial_hash,
            frozen,
            self._previous_run,
            is_preferred,
            proposes_rounds(self._config),
            local.series.next_number(self.setup.terms.name),
        )
        if genesis.swarm_id in local.series.past:  # by a fixed run id, and a number that recurs
            return replace(genesis, run_id=secrets.token_hex(16))
        return genesis

    def fits(self, theirs: Terms) -> bool:
        """Whether this peer could adopt the terms of an existing swarm."""
        theirs = theirs.with_schedule(self.setup.terms.rounds)
        return bool(adapt_setup(self._config, self.setup, theirs) or self._adapt_as_heir(theirs))

    def _inherit(self, theirs: Terms) -> Terms:
        """Return this peer's terms, with the inherited tensors of a site that asks a newcomer."""
        theirs = theirs.with_schedule(self.setup.terms.rounds)
        self.setup = self._adapt_as_heir(theirs) or self.setup
        return self.setup.terms

    def _adapt_as_heir(self, theirs: Terms) -> SwarmSetup | None:
        if (setup := self._setup_of_heir(theirs)) is None:
            return None
        if self._agreement is not None:
            setup = dataclasses.replace(setup, model=with_result(setup.model, self._agreement))
        return adapt_setup(self._config, setup, theirs)

    def _adapt_to(self, theirs: Terms) -> bool:
        """Adopt the terms of an existing swarm; return False if they are incompatible."""
        theirs = theirs.with_schedule(self.setup.terms.rounds)
        model = replace(self.setup.model, compared=self._compared)
        adapted = adapt_setup(self._config, dataclasses.replace(self.setup, model=model), theirs)
        if adapted is None and self._model_by_storage is not None:
            rules = dataclasses.replace(self.setup.rules, ties_by_storage=True)
            tied = dataclasses.replace(self.setup, model=self._model_by_storage, rules=rules)
            adapted = adapt_setup(self._config, tied, theirs)
        if adapted is None and (adapted := self._adapt_as_heir(theirs)) is None:
            return False
        self.setup = adapted
        return True


class JoinResponder:
    """Answers requests of the members protocol for a peer that has not joined its swarm yet.

    Args:
        terms: as configured.
        proposed: the swarm that this peer would start, or was in before a restart.
        refusals: gets each request to join.
        is_restart: whether ``proposed`` is from before a restart. Then no other replaces it.
        can_start: False if this peer only accepts the proposals of others.
        adopt: returns the terms with which to answer a request that has other ones.
        past: the ids of swarms whose members may still propose them, and which it must not enter.

    Attributes:
        announced: the genesis that this peer has sent to others; None if it has sent none.
    """

    def __init__(
        self,
        terms: Terms,
        proposed: Genesis,
        refusals: Refusals,
        *,
        is_restart: bool,
        can_start: bool = True,
        adopt: Callable[[Terms], Terms] | None = None,
        past: Set[bytes] = frozenset(),
    ) -> None:
        self._past = past
        self._adopt = adopt
        self._can_start = can_start
        self._terms = terms
        self._proposed = proposed
        self._is_restart = is_restart
        self.announced: Genesis | None = proposed if is_restart else None
        self._refusals = refusals
        refusals.compare_with(terms, proposed)

    def answer(self, request: MemberRequest, sender: PeerId) -> MemberResponse:
        """Answer a request.

        Of several proposed swarms, the one with the lowest rank is kept. So two peers that propose
        a swarm to each other choose the same one.

        Raises:
            RemoteProtocolError: the request violates the protocol.
        """
        if not isinstance(request, Join):
            return Refused("this peer is still looking for its swarm")
        response = self._answer_join(request, sender)
        # Only now, since this peer may have adopted the sender's start weights.
        self._refusals.compare_with(self._terms, self.announced or self._proposed)
        self._refusals.join_received(request, sender)
        return response

    def _answer_join(self, request: Join, sender: PeerId) -> MemberResponse:
        if self._adopt is not None and request.terms != encode_terms(self._terms):
            self._terms = self._adopt(decode_terms(request.terms))
        refusal = check_terms(request, self._terms, self._proposed)
        if refusal is not None:
            return refusal
        if request.genesis and not self._is_restart:
            theirs = decode_genesis(request.genesis)
            if not self._terms.is_compatible(theirs.terms):
                reason = "proposed a genesis whose terms are not those of its request"
                raise RemoteProtocolError(reason, sender)
            if theirs.swarm_id in self._past:
                return Refused("this peer has gone on to its next experiment")
            ours = self.announced or (self._proposed if self._can_start else theirs)
            self.announced = min(ours, theirs, key=lambda genesis: new_swarm(genesis).rank)
        if self.announced is None:
            return Refused(f"{NOT_STARTED} that swarm yet")
        return Welcome(self.announced.encode(), b"")


async def find_swarm_and_respond(
    host: Host,
    addresses: Sequence[str],
    terms: Terms,
    proposed: Genesis,
    *,
    refusals: Refusals,
    attempts: int,
    is_restart: bool,
    lan: LanSearch | None = None,
    early: EarlyStart | None = None,
    past: Set[bytes] = frozenset(),
) -> SwarmInfo:
    """Find the swarm through these addresses, and answer other peers that look for it meanwhile.

    Args and raises: as ``find_swarm``. The peers that ``lan`` finds are asked as well. If there are
    no other addresses and none of them answers, this peer starts the swarm. ``early`` decides
    whether a failed search is repeated.
    """
    responder = JoinResponder(terms, proposed, refusals, is_restart=is_restart, past=past)
    host.set_handler(PROTOCOL_ID, members_handler(host, responder.answer))
    asked = [*addresses, *(await lan.first_addresses() if lan else ())]
    found: SwarmInfo | None = None
    while found is None:
        try:
            found = await find_swarm(
                host, asked, terms, proposed, attempts, is_restart=is_restart, past=past
            )
        except (BootstrapUnreachableError, OtherRunError) as error:
            was_reached = responder.announced is not None and not is_restart
            if was_reached or (not addresses and isinstance(error, BootstrapUnreachableError)):
                return new_swarm(responder.announced or proposed)
            if early is None:
                raise
            await early.pause_after(error)
    if responder.announced is None or is_restart:
        return found
    if responder.announced.start_rank < found.genesis.start_rank:
        return await offer_swarm(host, found, responder.announced)
    return min(found, new_swarm(responder.announced), key=lambda swarm: swarm.rank)


def _with_preferred_rounds(proposed: Genesis, found: Genesis) -> Genesis:
    """Return the proposal with the found swarm's number of rounds, if its own must yield."""
    if proposed.has_open_rounds and found.rounds_rank < proposed.rounds_rank:
        return proposed.with_rounds_of(found)
    return proposed
