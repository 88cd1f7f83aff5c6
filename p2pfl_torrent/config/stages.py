"""What each configured stage of a round needs, prevents and reads.

Two settings are refused together only if one needs what the other prevents, and a key that no stage
reads gives a warning. A new codec, route or aggregator gets both from its class's attributes.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from operator import attrgetter

from p2pfl_torrent.config.config_schema import iterate_keys
from p2pfl_torrent.config.open_keys import NORM_KEY, TIMING_KEYS, is_given
from p2pfl_torrent.config.sections import Sections
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.aggregators import Aggregator, make_aggregator, terms_read_by
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.routes import MODES


class Need(Enum):
    """What a stage may need of the others. The value completes the sentence "X needs ..."."""

    COMMON_MODEL = "the same weights at every peer when a round starts"
    TIMELY_MODEL = "the swarm's model at each site while it trains"
    WHOLE_UPDATES = "whole updates in one place"
    SINGLE_VALUES = "each member's own values"
    READABLE_VALUES = "values that are not masked"
    WEIGHTS = "a weight for each update's chunks"
    SHARED_AVERAGES = "members that average for each other (federate.mode: reduce)"
    DIRECT_LINKS = "a link to every member that it averages with (topology.type: full or groups)"
    ONE_GROUP = "all members in one group"
    FIXED_OVERLAY = "the same neighbours in all rounds"
    ONLY_PARAMETERS = "updates with nothing but the model's parameters"
    DENSE_VALUES = "every value of each update, not only its largest changes"
    WHOLE_FILES = "files that are read whole, not layer by layer"
    EVERY_MEMBER = "every member's values in the average"
    SAME_MEMBERS = "the same members to train in every round"
    PLAIN_MEAN = "the mean of the members' values, weighted by their samples"
    CURRENT_VALUES = "updates without changes from earlier rounds"
    WIDE_RANGE = "a codec for values of any size"
    OWN_CONTROLS = "the control variates for itself"
    PLAIN_GRADIENTS = "gradients that no control variate has changed"
    FREE_WEIGHTS = "a training that does not compare the weights with those of the round's start"


@dataclass(frozen=True, slots=True)
class Stage:
    """One setting's part in the round.

    Attributes:
        setting: as a user would write it.
        needs, prevents: each with whether it applies.
        reads: keys that have no effect without a stage that reads them.
    """

    setting: str
    needs: Mapping[Need, bool] = field(default_factory=dict)
    prevents: Mapping[Need, bool] = field(default_factory=dict)
    reads: tuple[str, ...] = ()


_LATE_UPDATES = (
    "federate.max_staleness bittorrent.fill bittorrent.fill_decay bittorrent.fill_max_age"
)
WRITTEN_BY_INIT = (("federate.secure_absent", 0),)  # in the files of stored runs, from before 0.4


ADAM_KEY = "federate.adam_correction"
DRIFT_KEY = "federate.drift_correction"

_IN_STEP = (Need.COMMON_MODEL, Need.TIMELY_MODEL, Need.SAME_MEMBERS)
_MEAN_GRADIENTS = (Need.PLAIN_MEAN, Need.CURRENT_VALUES, Need.WIDE_RANGE, Need.OWN_CONTROLS)
_SCALED_CHANGES = (Need.PLAIN_MEAN, Need.CURRENT_VALUES, Need.PLAIN_GRADIENTS)
_CORRECTIONS = {
    DRIFT_KEY: Stage(
        f"{DRIFT_KEY}: on",
        dict.fromkeys((*_IN_STEP, *_MEAN_GRADIENTS), True),
        {Need.ONLY_PARAMETERS: True},
    ),
    NORM_KEY: Stage(f"{NORM_KEY}: restate", dict.fromkeys((*_IN_STEP, Need.FREE_WEIGHTS), True)),
    ADAM_KEY: Stage(
        f"{ADAM_KEY}: on",
        dict.fromkeys((*_IN_STEP, *_SCALED_CHANGES), True),
        {Need.ONLY_PARAMETERS: True},
    ),
}
"""The corrections for unlike data. With the value ``auto``, each yields to all other stages."""


def check_stages(config: Sections, aggregator: Aggregator) -> None:
    """Raise ConfigError if one setting needs what another prevents."""
    stages = list(_stages(config, aggregator))
    stages += [stage for key, stage in _CORRECTIONS.items() if is_demanded(config, key)]
    for stage in stages:
        for need in (need for need, applies in stage.needs.items() if applies):
            for other in stages:
                if other is not stage and other.prevents.get(need):
                    raise ConfigError(
                        f"{stage.setting} needs {need.value}, and so does not work with "
                        f"{other.setting}: change one of them."
                    )
    if is_demanded(config, ADAM_KEY):
        if conflict := conflicting_setting(config, ADAM_KEY) or deadline_key(config):
            raise ConfigError(f"{ADAM_KEY}: on does not work with {conflict}: change one of them.")


def is_demanded(config: Sections, key: str) -> bool:
    """Whether the key of a correction turns it on, and is not ``auto``."""
    return f"{key}: {attrgetter(key)(config)}" == _CORRECTIONS[key].setting


def is_in_force(config: Sections, key: str) -> bool:
    """Whether the swarm makes the correction that has this key."""
    if attrgetter(key)(config) == "auto":
        return not conflicting_setting(config, key)
    return is_demanded(config, key)


def yielded_corrections(config: Sections) -> Iterator[str]:
    """Yield a warning if ``auto`` leaves out corrections that the user has asked for."""
    if is_in_force(config, ADAM_KEY) and (deadline := deadline_key(config)):
        yield (
            f"{ADAM_KEY} has no effect while {deadline} is set, because the other sites' changes "
            "would be scaled too much whenever a site misses a round."
        )
    keys = [key for key in (DRIFT_KEY, ADAM_KEY) if attrgetter(key)(config) == "auto"]
    if causes := {key: cause for key in keys if (cause := conflicting_setting(config, key))}:
        plain = (f"{key}: {attrgetter(key)(Sections())}" for key in causes)
        yield (
            f"Because of {' and '.join(dict.fromkeys(causes.values()))}, auto means "
            f"{' and '.join(plain)}, so sites with unlike data may get a worse model. To accept "
            "that, write it in place of auto."
        )


def conflicting_setting(config: Sections, key: str) -> str:
    """Return the first setting with which a correction does not work; empty if there is none."""
    correction = _CORRECTIONS[key]
    for other in _stages(config, make_aggregator(config.federate.aggregator)):
        is_prevented = any(map(other.prevents.get, correction.needs))
        if is_prevented or any(map(other.needs.get, correction.prevents)):
            return other.setting
    if key == ADAM_KEY and is_in_force(config, DRIFT_KEY):
        return DRIFT_KEY
    return ""


def deadline_key(config: Sections) -> str:
    """Return a key with which rounds go on without slow members; empty if none is set.

    Such a key is no ``Stage``: a stored run may get or lose its deadline, so that must not change
    which tensors are exchanged.
    """
    return next((key for key in TIMING_KEYS.values() if is_given(config, key)), "")


def unread_keys(config: Sections, aggregator: Aggregator) -> Iterator[str]:
    """Yield a warning for each key that is set, and that no stage reads."""
    read = {key for stage in _stages(config, aggregator) for key in stage.reads}
    defaults = type(config)()
    for key, declaration, _ in iterate_keys(type(config)):
        condition = declaration.metadata["only_with"]
        value = attrgetter(key)(config)
        is_set = value != attrgetter(key)(defaults) and (key, value) not in WRITTEN_BY_INIT
        if condition and is_set and key not in read:
            yield f"{key} is set, but has an effect only with {condition}: remove it, or set that."


def _stages(config: Sections, aggregator: Aggregator) -> Iterator[Stage]:
    yield from _change(config)
    yield from _protect(config)
    yield from _encode(config)
    yield from _route(config)
    yield from _combine(config, aggregator)


def _change(config: Sections) -> Iterator[Stage]:
    federate = config.federate
    if federate.overlap:
        yield Stage("federate.overlap", prevents={Need.TIMELY_MODEL: True})
    if federate.sample not in (0, 1):
        # A group may have no two drawn members, whose updates could set its deadline.
        needs = dict.fromkeys((Need.COMMON_MODEL, Need.TIMELY_MODEL, Need.ONE_GROUP), True)
        yield Stage("federate.sample", needs, {Need.SAME_MEMBERS: True})
    if federate.shared_metrics:
        needs = {Need.COMMON_MODEL: True, Need.EVERY_MEMBER: True}
        yield Stage("federate.shared_metrics", needs, {Need.ONLY_PARAMETERS: True})
    if federate.best_metric:
        yield Stage("federate.best_metric", {Need.TIMELY_MODEL: True, Need.SAME_MEMBERS: True})


def _protect(config: Sections) -> Iterator[Stage]:
    is_clipped = config.privacy.clip_norm > 0
    if is_clipped:
        reads = ("privacy.delta",) if config.privacy.noise_multiplier else ()
        yield Stage("privacy.clip_norm", {Need.ONLY_PARAMETERS: True}, reads=reads)
    if config.federate.secure_sums:
        yield Stage(
            "federate.secure_sums",
            needs=dict.fromkeys((Need.SHARED_AVERAGES, Need.ONE_GROUP, Need.SAME_MEMBERS), True),
            prevents=dict.fromkeys((Need.SINGLE_VALUES, Need.READABLE_VALUES, Need.WEIGHTS), True),
            reads=(
                "federate.secure_absent",
                "privacy.conspirators" if is_clipped else "federate.secure_range",
            ),
        )


def _encode(config: Sections) -> Iterator[Stage]:
    chunk, codec = config.chunk, CODECS[config.chunk.compression]
    needs = {
        Need.COMMON_MODEL: codec.needs_base,
        Need.READABLE_VALUES: not codec.is_exact,
    }
    prevents = dict.fromkeys((Need.DENSE_VALUES, Need.WHOLE_FILES), codec.is_layered)
    prevents[Need.CURRENT_VALUES] = codec.keeps_unsent
    prevents[Need.WIDE_RANGE] = codec.name == "fp16"
    yield Stage(f"chunk.compression: {codec.name}", needs, prevents, codec.reads)
    if chunk.delta:  # a masked update is a change in any case
        yield Stage("chunk.delta", {Need.COMMON_MODEL: True})
    if chunk.zstd_level:
        yield Stage("chunk.zstd_level", {Need.READABLE_VALUES: True, Need.WHOLE_FILES: True})


def _route(config: Sections) -> Iterator[Stage]:
    name, mode, kind = config.federate.mode, MODES[config.federate.mode], config.topology_type()
    shares = mode.has_committees
    reads: tuple[str, ...] = ("federate.collect_share", "network.uplink")
    if not shares:
        reads = ("chunk.architecture",)
    if not mode.has_common_model:
        reads += tuple(_LATE_UPDATES.split())
    if mode.can_use_pubsub:
        reads += ("bittorrent.announcements",)
    yield Stage(
        f"federate.mode: {name}",
        needs={Need.DIRECT_LINKS: mode.needs_direct_links},
        prevents={
            Need.COMMON_MODEL: not mode.has_common_model,
            Need.WHOLE_UPDATES: shares or not mode.fetches_whole_updates,
            Need.WEIGHTS: not mode.uses_num_samples,
            Need.SHARED_AVERAGES: not shares,
        },
        reads=reads if mode.fetches_whole_updates else (*reads, "federate.fragment_share"),
    )
    has_groups = kind == "groups"
    key = {"mesh": "connections", "tree": "arity", "groups": "group_size"}.get(kind)
    yield Stage(
        f"topology.type: {kind}",
        needs=dict.fromkeys((Need.SHARED_AVERAGES, Need.FIXED_OVERLAY), has_groups),
        prevents={
            Need.DIRECT_LINKS: kind not in ("full", "groups"),
            **dict.fromkeys((Need.SINGLE_VALUES, Need.ONE_GROUP), has_groups),
        },
        reads=(f"topology.{key}",) if key else (),
    )
    if config.topology.redraw:
        yield Stage("topology.redraw", prevents={Need.FIXED_OVERLAY: True})


def _combine(config: Sections, aggregator: Aggregator) -> Iterator[Stage]:
    federate, chooses = config.federate, aggregator.choose is not None
    yield Stage(
        f"federate.aggregator: {aggregator.name}",
        needs={
            Need.COMMON_MODEL: aggregator.optimizer is not None or aggregator.has_controls,
            Need.TIMELY_MODEL: aggregator.has_controls,
            Need.SAME_MEMBERS: aggregator.has_controls,
            Need.WHOLE_UPDATES: chooses,
            Need.SINGLE_VALUES: aggregator.combine is not None,
            Need.DENSE_VALUES: chooses or aggregator.combine is not None or aggregator.has_controls,
        },
        prevents={
            Need.WEIGHTS: not aggregator.is_weighted,
            Need.ONLY_PARAMETERS: aggregator.has_controls,
            Need.EVERY_MEMBER: chooses,
            Need.PLAIN_MEAN: not aggregator.is_weighted or aggregator.combine is not None,
            Need.OWN_CONTROLS: aggregator.has_controls,
            Need.PLAIN_GRADIENTS: aggregator.has_controls,
            Need.FREE_WEIGHTS: aggregator.has_controls or aggregator.name == "fedprox",
        },
        reads=tuple(f"federate.{term}" for term in terms_read_by(federate.aggregator)),
    )
    if federate.clip_norm:
        needs = {Need.SINGLE_VALUES: True, Need.DENSE_VALUES: True}
        yield Stage("federate.clip_norm", needs, {Need.PLAIN_MEAN: True})
    if federate.importance_weighting:
        yield Stage("federate.importance_weighting", {Need.WEIGHTS: True}, {Need.PLAIN_MEAN: True})
    if config.bittorrent.fill == "recycle":
        yield Stage(
            "bittorrent.fill: recycle", {Need.COMMON_MODEL: True}, {Need.CURRENT_VALUES: True}
        )
