"""What a swarm's settings mean for the stages of its rounds."""

from collections.abc import Collection
from dataclasses import dataclass, replace

import msgspec

from p2pfl_torrent.core.model.aggregators import Aggregator, make_aggregator
from p2pfl_torrent.core.model.chunking import Layout
from p2pfl_torrent.core.model.control_variates import without_controls
from p2pfl_torrent.core.model.server_optimizers import state_spec
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.terms.genesis import Genesis, Terms
from p2pfl_torrent.core.terms.run_rules import NEW_RUN, RunRules

KEPT_CHECKPOINTS = 3  # the current start weights, and two more that others may be fetching


@dataclass(frozen=True, slots=True)
class Plan:
    """The decisions that hold for all rounds of a swarm.

    Attributes:
        layout: of updates, with the roles on which the swarm has agreed.
        model: the tensors of an update without control variates.
        state: the tensors that a round starts from: those of an update, moments and rounding
            errors.
        has_common_model: whether all members have the same model after a round.
        shares_averages: whether members average chunks for each other. An update then counts in
            its own round or not at all.
    """

    swarm: bytes
    terms: Terms
    rules: RunRules
    layout: Layout
    model: ModelSpec
    state: ModelSpec
    aggregator: Aggregator
    has_common_model: bool
    shares_averages: bool

    @property
    def hides_updates(self) -> bool:
        """Whether trained weights may leave a peer only clipped, with noise or with masks."""
        return self.terms.privacy is not None or self.terms.secure_sums is not None

    @property
    def has_noise(self) -> bool:
        """Whether updates get noise."""
        return _has_noise(self.terms)

    @property
    def limits_influence(self) -> bool:
        """Whether clipping or a robust rule limits what one member can do to the model."""
        is_mean = self.aggregator.combine is None and self.aggregator.choose is None
        return bool(self.terms.clip_norm) or not is_mean

    @property
    def needs_majority(self) -> bool:
        """Whether a peer may take the model of other members only if a majority has it."""
        return self.limits_influence and not self.shares_averages

    @property
    def averages_need_start(self) -> bool:
        """Whether the file of an average depends on the start weights of the peer that makes it."""
        compression = self.layout.compression
        return self.shares_averages and (compression.needs_base or not compression.is_exact)

    @property
    def steps_from_start(self) -> bool:
        """Whether the same average gives other weights from another start."""
        return self.state.tensors != self.layout.spec.tensors

    @property
    def reads_start(self) -> bool:
        """Whether even a complete round depends on the stored start weights."""
        return (
            self.layout.compression.needs_base
            or self.hides_updates
            or self.terms.adam_correction
            or self.averages_need_start
            or self.steps_from_start
            or bool(self.layout.spec.frozen)
        )

    @property
    def can_publish_ahead(self) -> bool:
        """Whether a peer can add to the common model in a round whose start it lacks.

        Noise, metrics and control variates are made from the start of their own round.
        """
        has_only_weights = self.layout.spec == self.model and self.terms.metrics is None
        return has_only_weights and self.has_common_model and not self.hides_updates

    @property
    def kept_checkpoints(self) -> int:
        """How many checkpoints a peer keeps."""
        if needs_only_own_start(self.terms):
            return 2  # the start and the result of the last round
        return KEPT_CHECKPOINTS


def needs_only_own_start(terms: Terms) -> bool:
    """Whether checkpoints from before a round's start are useless once its result is written.

    Committees merge no late update. With overlap, the program may still be reviewing the round
    before.
    """
    return MODES[terms.mode].has_committees and not terms.overlap


def make_plan(genesis: Genesis, layout: Layout, rules: RunRules = NEW_RUN) -> Plan:
    """Return the plan of a swarm."""
    terms, bits = genesis.terms, int(genesis.frozen or "0", 16)
    frozen = frozenset(t.name for index, t in enumerate(layout.spec.tensors) if bits >> index & 1)
    layout = replace(layout, spec=msgspec.structs.replace(layout.spec, frozen=frozen))
    aggregator, mode = make_aggregator(terms.aggregator, terms.aggregation), MODES[terms.mode]
    return Plan(
        swarm=genesis.swarm_id,
        terms=terms,
        rules=rules,
        layout=layout,
        model=without_controls(layout.spec),
        state=state_spec(layout, aggregator.optimizer),
        aggregator=aggregator,
        has_common_model=mode.has_common_model,
        shares_averages=mode.has_committees,
    )


def frozen_bits(terms: Terms, layout: Layout, frozen: Collection[str]) -> str:
    """Return ``Genesis.frozen`` for a new swarm whose creator has frozen these parameters."""
    bits = sum(1 << index for index, t in enumerate(layout.spec.tensors) if t.name in frozen)
    has_steps = make_aggregator(terms.aggregator, terms.aggregation).optimizer is not None
    is_needed = _has_noise(terms) or layout.compression.rounds_unchanged or has_steps
    return f"{bits:x}" if bits and is_needed else ""


def _has_noise(terms: Terms) -> bool:
    return terms.privacy is not None and terms.privacy.noise_multiplier > 0
