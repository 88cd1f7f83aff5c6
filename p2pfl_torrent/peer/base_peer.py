"""What `Peer` and `AsyncPeer` share: it moves weights between the model and the swarm."""

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from p2pfl_torrent.config import ConfigSources, PeerConfig, SiteNames
from p2pfl_torrent.core.errors import PeerStoppedError
from p2pfl_torrent.core.model.tensors import Array, Arrays
from p2pfl_torrent.core.round.round_runner import ExchangeResult
from p2pfl_torrent.core.round_report import RoundReport
from p2pfl_torrent.core.run_length import rounds_in_view
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.learning.corrections.scaffold import Scaffold
from p2pfl_torrent.learning.gradient_stats import GradientStats
from p2pfl_torrent.learning.optimizers import Optimizers
from p2pfl_torrent.learning.state import Module
from p2pfl_torrent.learning.state_dicts import outline_of
from p2pfl_torrent.peer.call_origins import CallOrigins
from p2pfl_torrent.peer.export.round_weights import (
    CommonWeights,
    read_common_weights,
    weights_of_result,
)
from p2pfl_torrent.peer.member.inputs import (
    explains_settings,
    read_config,
)
from p2pfl_torrent.peer.member.swarm_member import SwarmMember
from p2pfl_torrent.peer.model.local_model import Evaluate, LocalModel
from p2pfl_torrent.peer.model.model_setup import exchanged_module
from p2pfl_torrent.peer.model.network_thread import free_ended_peers
from p2pfl_torrent.peer.model.program_sensor import ProgramSensor
from p2pfl_torrent.peer.model.weak_calls import weakly
from p2pfl_torrent.peer.node.event_feed import DEFAULT_BACKLOG, EventFeed, Subscription
from p2pfl_torrent.peer.node.stored_settings import (
    IS_OPEN,
    continues_open_run,
    with_stored_admission,
    with_stored_settings,
)
from p2pfl_torrent.peer.outputs.departures import describe_end_apart, describe_lone_end
from p2pfl_torrent.peer.outputs.replaced_model import cancel_watch
from p2pfl_torrent.peer.peer_runner import PeerRunner
from p2pfl_torrent.peer.progress_output import ProgressOutput
from p2pfl_torrent.peer.restart import Restart
from p2pfl_torrent.peer.settled_peers import end_settled


class BasePeer(ABC):
    """Connects the user's model with a `SwarmMember`. A subclass chooses the threads.

    The arguments are those of `Peer`. The steps that read, write or score the model block, so they
    must not run in trio's thread.
    """

    @explains_settings
    def __init__(
        self,
        config: ConfigSources,
        model: Module,
        *,
        evaluate: Evaluate | None = None,
        optimizer: Optimizers | None = None,
        calibration: Iterable[Any] | None = None,
        gradients: GradientStats | None = None,
        controls: Scaffold | None = None,
        on_address: Callable[[str], object] | None = None,
        show_progress: bool = False,
        same: Mapping[str, Any] | None = None,
    ) -> None:
        config = read_config(config, show_progress=show_progress)
        end_settled(config.storage.state_dir)
        free_ended_peers()
        cancel_watch()
        self._feed = feed = EventFeed(SiteNames(config))
        if continues_open_run(config):
            config = with_stored_settings(with_stored_admission(config))
            feed.emit(WarningIssued("open", IS_OPEN))
        self._model = self._make_local_model(
            config,
            model,
            evaluate=evaluate,
            optimizer=optimizer,
            calibration=calibration,
            controls=controls,
            same=same,
            emit=feed.emit,
        )
        self._outline = outline_of(exchanged_module(config, model))
        self._gradients = gradients  # the runner has only a weak reference: see `_release`
        self._runner = PeerRunner(
            config,
            self._model.spec,
            self._model.copy(),
            on_address,
            weakref.proxy(gradients) if isinstance(gradients, GradientStats) else gradients,
            self._model.architecture,
            feed,
            ProgramSensor(),
            self._model.spec_by_storage,
            weakly(self._model.as_heir),
        )
        self._restart = Restart(self._model, self._runner, has_controls=controls is not None)
        self._output = ProgressOutput(self._runner, is_on=show_progress)
        self._origins = CallOrigins()
        self._prepare()

    def _make_local_model(self, config: PeerConfig, model: Module, **options: Any) -> LocalModel:
        return LocalModel(config, model, **options)

    @abstractmethod
    def _prepare(self) -> None:
        """Make what the subclass needs to run the peer."""

    @property
    def _member(self) -> SwarmMember:
        """This peer in its swarm; PeerStoppedError before it joins one."""
        return self._runner.member

    @property
    def peer_id(self) -> str:
        """This peer's libp2p id."""
        return self._runner.peer_id

    @property
    def config(self) -> PeerConfig:
        """This peer's configuration."""
        return self._runner.config

    @property
    def model(self) -> Module:
        """The model whose weights are exchanged."""
        return self._model.model

    @property
    def addrs(self) -> tuple[str, ...]:
        """This peer's addresses, for the ``network.bootstrap`` of other peers.

        They end in the swarm's secret, unless that comes from ``security.secret`` or the variable
        ``P2PFL_TORRENT_SECRET``. So give them only to the other sites.
        """
        return self._runner.addrs

    @property
    def is_drawn(self) -> bool:
        """Whether this peer trains in the round that ``rounds`` has yielded: ``federate.sample``.

        If not, skip the training, and call ``exchange`` as usual. It then shares nothing.
        """
        return self._member.is_drawn

    @property
    def is_due(self) -> bool:
        """Whether to skip this round's other steps, and call ``exchange``: ``federate.min_work``.

        Read it after each call of ``progress``. Without that key, it is always False.
        A worker thread may read it too.
        """
        return self._runner.has_member and self._member.check_due()

    def events(self, backlog: int = DEFAULT_BACKLOG) -> Subscription:
        """Return all events from now on, as a blocking iterator to use in another thread.

        Its method ``drain`` never blocks.
        """
        return self._feed.subscribe(backlog)

    def common_weights(self) -> CommonWeights | None:
        """Return the weights with which the last round has ended; None if there are none yet.

        Any thread may call this at any time, also while the model trains. It neither waits for the
        peer nor touches the model. Until the peer has begun a round, the weights come from
        ``storage.state_dir``, as with `read_common_weights`. After that, a call costs next to
        nothing, since only ``state_dict`` reads the values.

        Raises:
            P2PFLError: the state directory is damaged.
        """
        if self._runner.has_member:
            member = self._member
            checkpoints = member.stored.checkpoints
            if (result := checkpoints.last_result) is not None:
                return weights_of_result(result, member.genesis, self._outline)
        state_dir = self.config.storage.state_dir
        return read_common_weights(state_dir) if state_dir else None

    def name_of(self, peer_id: str) -> str:
        """Return the site name for a PeerId in a report or an event, or else the end of that id."""
        return self._feed.names.shown(peer_id)

    # --- the steps that use the model --------------------------------------------------------

    def _load_start(self) -> None:
        """Load the round's start weights, unless the training goes on from a checkpoint."""
        runner = self._runner
        member = self._member
        model = self._model
        model.follow(member.plan.rules)
        model.inherit(member.genesis.terms.compared)
        model.use_state_dir(runner.local.state_dir)
        start = member.start_weights()
        if runner.start_note:
            self._output.print(runner.start_note)
        is_trained = self._restart.begin(start)
        self._close_if_over()
        is_next_run = member.genesis.previous is not None
        model.begin(member.round, start, is_trained=is_trained, is_next_run=is_next_run)
        if runner.has_other_start and self._has_new_adapter(start):
            runner.has_other_start = False

    def _has_new_adapter(self, start: Arrays) -> bool:
        """Whether the run began with an adapter that has no effect, whatever its random values."""
        member = self._member
        if not self._model.has_adapters() or member.genesis.previous is not None:
            return False
        factors = (array for name, array in start.items() if ".lora_B." in name)
        return member.round > 1 or not any(array.any() for array in factors)

    def _score_if_due(self) -> dict[str, float] | None:
        """Return the scores before an exchange; None if ``federate.evaluate_every`` skips it."""
        federate = self.config.federate
        member = self._member
        round = member.round
        reported = round - 1 if federate.overlap and self.config.bittorrent.enable else round
        is_due = max(1, reported) % federate.evaluate_every == 0 or round >= member.total_rounds
        return self._model.score() if is_due else None

    def _read_update(self, samples: int) -> dict[str, Array]:
        """Return the tensors to exchange. If they will be shared, check them."""
        member = self._member
        model = self._model
        arrays = model.arrays()
        is_shared = samples > 0 and member.is_drawn
        if is_shared and not member.has_published:
            rounds = rounds_in_view(member.total_rounds, member.round)
            model.check_program(arrays, round=member.round, rounds=rounds)
            self._output.check_training(partial(model.is_as_loaded, arrays))
        arrays = self._restart.add_stored_controls(arrays)  # usually there are none
        if is_shared:
            model.check_update(arrays)
        return arrays

    def _apply_result(
        self,
        result: ExchangeResult,
        before: Mapping[str, float] | None,
        on_report: Callable[[RoundReport], object],
    ) -> RoundReport:
        """As ``LocalModel.apply_result``; ``before`` is the result of ``_score_if_due``."""
        member = self._member
        has_ended_alone = result.weights is None and result.report.next_round > result.report.round
        if has_ended_alone and not self._model.steps.is_closed:  # the model may still be restated
            result = replace(result, weights=member.start_weights())
        self._restart.end_exchange(result.report)
        self._close_if_over()
        is_scored = before is not None or member.is_at_end
        return self._model.apply_result(result, before or {}, on_report, is_scored=is_scored)

    def _close_if_over(self) -> None:
        """End the corrections after the last round, so that the site can tune the model."""
        member = self._member
        if member.round > member.total_rounds:
            self._model.end_corrections()

    def _score_adopted(self) -> None:
        """Add scores to ``Departure.adopted``, if there is such a report."""
        self._member.departure.score_adopted(self._model.score_adopted)

    def _load_final(self, *, has_failed: bool) -> None:
        """Give the model the swarm's last weights, once the peer has left.

        Args:
            has_failed: whether the user's block has raised an error.

        Raises:
            PeerStoppedError: the last round has ended without the other sites.
        """
        member = self._member
        if member.final_weights is None:
            return
        self._model.end(member.final_weights, has_failed=has_failed)
        if member.departure.has_ended_alone and not has_failed:
            is_temporary = not self.config.storage.state_dir
            describe = describe_lone_end if member.departure.was_solo else describe_end_apart
            message = describe(self._runner.local.state_dir, is_temporary=is_temporary)
            raise PeerStoppedError(self._feed.advice.in_text(message))

    def _release(self) -> None:
        """Drop what an ended peer no longer needs of the user's training.

        The parts of a member refer to each other, so only Python's collector frees them, and torch
        does not run it when a GPU is full. They must therefore not lead to the user's objects.
        """
        self._model.release()
        self._gradients = None
        self._restart.expect_checkpoint(None)
        self._runner.failure = None
