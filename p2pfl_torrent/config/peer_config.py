"""``PeerConfig``: the validated configuration of a peer."""

from __future__ import annotations

import math
import os
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple, cast

import msgspec
import yaml

from p2pfl_torrent.config.auto_mode import choose
from p2pfl_torrent.config.combination_checks import check_config
from p2pfl_torrent.config.config_schema import ChunkSection
from p2pfl_torrent.config.key_validation import check_keys, flatten, merge_keys, readable_error
from p2pfl_torrent.config.metric_settings import metric_terms, metric_warnings, with_usual_direction
from p2pfl_torrent.config.open_keys import (
    AUTO,
    DEADLINE,
    JOIN_TIMEOUT,
    KEPT_KEYS,
    MODE,
    OPEN_KEYS,
    PACE_KEYS,
    ROUNDS,
    as_given,
    as_proposal,
    dependent_defaults,
    fill,
    given_in,
    is_auto,
    is_given,
    proposes_rounds,
    timings_set_to_defaults,
    with_settings,
    with_unset,
    without_removed,
    without_unset,
)
from p2pfl_torrent.config.plain_names import PLAIN_NAMES, places_of, plain_entries
from p2pfl_torrent.config.privacy_settings import privacy_terms, privacy_warnings, secure_sum_terms
from p2pfl_torrent.config.sections import Origin, Sections, aggregation_terms
from p2pfl_torrent.config.site_settings import missing_members, name_arguments
from p2pfl_torrent.config.stages import (
    ADAM_KEY,
    DRIFT_KEY,
    is_in_force,
    unread_keys,
    yielded_corrections,
)
from p2pfl_torrent.config.term_differences import model_term
from p2pfl_torrent.config.yaml_file import read_yaml
from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.errors import ConfigError, quoted
from p2pfl_torrent.core.extras import install_command
from p2pfl_torrent.core.genesis import (
    COARSE_CUTS,
    EVEN_CUT,
    LATEST_CUT,
    THRESHOLDS,
    RoundTerms,
    Terms,
)
from p2pfl_torrent.core.membership.credentials import AdmissionTerms, merkle_root
from p2pfl_torrent.core.membership.overlay_topology import (
    first_disconnected_round,
    first_misordered_nodes,
    hash_first_graphs,
)
from p2pfl_torrent.core.membership.registered_topologies import is_registered
from p2pfl_torrent.core.model.adam_correction import with_sizes
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.chunking import (
    MAX_CHUNKS,
    MIN_CHUNK_BYTES,
    MIN_SENT_BYTES,
    Layout,
    cut_evenly,
    cut_model,
    cut_with_limit,
)
from p2pfl_torrent.core.model.chunking_by_architecture import Architecture, cut_by_architecture
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.model.compression import Compression
from p2pfl_torrent.core.model.control_variates import with_controls
from p2pfl_torrent.core.model.server_optimizers import needs_wide_means
from p2pfl_torrent.core.model.tensors import ModelSpec
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.routes.reduce.committees import (
    ENOUGH_CHUNKS,
    chunks_to_share_out,
    least_chunks,
    most_chunks,
)

OVERRIDES_VARIABLE = "P2PFL_TORRENT_OVERRIDES"
"""Names a YAML file whose keys replace those of every configuration; ``p2pfl-torrent run`` sets it
for each copy of a program."""

DEFAULTS_VARIABLE = "P2PFL_TORRENT_DEFAULTS"
"""Names a YAML file whose keys apply where a configuration lacks them; the testnet sets it."""

SMALL_OUTER_RATE = 0.1  # with less, even a momentum of 0.9 moves a model less than averaging does


@dataclass(frozen=True, slots=True)
class PeerConfig(Sections):
    """The configuration of a peer, built in code or loaded from YAML.

    With ``federate.mode: auto``, its attributes have the chosen values once it is loaded or
    ``checked``.
    """

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, PeerConfig):
            return NotImplemented
        ours = _resolved(self)
        theirs = _resolved(other)
        return Sections.__eq__(ours, theirs) is True and _left_open(ours) == _left_open(theirs)

    @property
    def address(self) -> list[str]:
        """The addresses of peers that know the swarm: ``network.bootstrap``."""
        return self.network.bootstrap

    @property
    def listen(self) -> list[str]:
        """The addresses to listen on: ``network.listen``."""
        return self.network.listen

    @property
    def peers(self) -> int:
        """The number of members that round 1 waits for: ``federate.client_num``."""
        return self.federate.client_num

    @property
    def rounds(self) -> int:
        """The number of rounds: ``federate.total_round_num``."""
        return self.federate.total_round_num

    @property
    def importance(self) -> str:
        """How chunks are ranked: ``chunk.importance_method``."""
        return self.chunk.importance_method

    @property
    def state_dir(self) -> str:
        """The state directory, or "" for a temporary one: ``storage.state_dir``."""
        return self.storage.state_dir

    @property
    def deadline(self) -> float | None:
        """The seconds that a round's exchange may take; None if rounds have no such deadline."""
        return self.bittorrent.timeout if is_given(self, DEADLINE) else None

    @classmethod
    def load(cls, path: str | Path, *others: str | Path) -> PeerConfig:
        """Load YAML files; each key in a later file replaces that of an earlier one.

        Raises:
            ConfigError: a file cannot be read or is not valid; the text names the file and key.
        """
        return combine_sources(path, *others)

    @classmethod
    def from_mapping(cls, data: object) -> PeerConfig:
        """Build it from dictionaries, with plain names, nested keys, or dotted ones.

        Raises:
            ConfigError: the text names the wrong key.
        """
        return _build(cls, check_keys(cls, data), _plain_names_in(data))

    def with_values(self, **values: object) -> PeerConfig:
        """Return a copy with other values, by plain names or as ``section__key``.

        Raises:
            ConfigError: as ``from_mapping``.
        """
        return combine_sources(self, dotted(values))

    def checked(self) -> PeerConfig:
        """Return a validated copy, with each value converted to the type of its key.

        Needed for a configuration built from its sections, which are not checked.

        Raises:
            ConfigError: as ``from_mapping``.
        """
        return combine_sources(self)

    def to_mapping(self) -> dict[str, Any]:
        """Return nested dictionaries, which ``from_mapping`` reads.

        They lack keys that are not set and follow others, such as those that ``auto`` has chosen.
        ``federate._unset`` lists the time-outs that were not set, and so are no deadlines.
        """
        data = cast("dict[str, Any]", msgspec.to_builtins(self, str_keys=False))
        data.pop("_origin", None)
        is_open = is_auto(self) or self.federate.mode == AUTO
        paths = OPEN_KEYS if is_open else (JOIN_TIMEOUT, ROUNDS, *KEPT_KEYS)
        return with_unset(self, as_given(self, data, paths))

    def to_yaml(self) -> str:
        """Return YAML text, which ``load`` reads."""
        return yaml.safe_dump(without_unset(self.to_mapping()), sort_keys=False)

    def validated(self) -> PeerConfig:
        """Return this configuration if it is valid, else raise ConfigError.

        Checks the bounds of each value and which settings can be combined.
        """
        if self.federate.mode == AUTO:  # built from its sections
            return self.checked()
        check_config(self)
        return self

    # --- terms and layout, as other packages need them -----------------------------------------

    def admission_terms(self) -> AdmissionTerms:
        """Return the genesis's terms about who may join, with the hash of an allowlist."""
        security = self.security
        return AdmissionTerms(
            policy=security.admission,
            authorities=tuple(sorted(set(security.authorities))),
            allowed=merkle_root(security.allow) if security.admission == "allowlist" else "",
        )

    def plan_layout(
        self,
        spec: ModelSpec,
        architecture: Architecture | None = None,
        *,
        has_limit: bool = True,
        is_even: bool = True,
        may_be_coarse: bool = True,
        coarse_cut: int | None = None,
        has_thresholds: bool = True,
    ) -> Layout:
        """Split a model into chunks as the section ``chunk`` says; a tiny model gets fewer chunks.

        Args:
            architecture: the model's layers; without it, all chunks get about the same size.
            has_limit: False for a swarm that was started before uniform chunks had a largest size.
            is_even: False for a swarm in the mode ``reduce`` whose terms lack ``EVEN_CUT``.
            may_be_coarse: False has the same effect as a ``coarse_cut`` of 0.
            coarse_cut: the version in an existing swarm's terms, 0 if they have none; None for the
                latest.
            has_thresholds: False for a swarm that was started without thresholds for its
                parameters of half precision.
        """
        spec = update_spec(self, spec)
        most = spec.nbytes // MIN_CHUNK_BYTES
        cut = self._cut(spec, architecture, most, has_limit, is_even)
        version = LATEST_CUT if coarse_cut is None else coarse_cut
        fewer = self._most_layered_chunks(spec, version)
        if may_be_coarse and version and fewer < len(cut.chunks):
            coarse = self._cut(spec, architecture, min(most, fewer), has_limit, is_even)
            if len(coarse.chunks) < len(cut.chunks):
                # Stored runs name the earliest version with this result.
                same = (v for v in COARSE_CUTS if self._most_layered_chunks(spec, v) == fewer)
                cut = replace(coarse, coarse_cut=min(same))
        return self.with_stages(cut, has_thresholds=has_thresholds)

    def _most_layered_chunks(self, spec: ModelSpec, coarse_cut: int) -> int:
        """Return how many chunks the bytes that are sent of a model are worth.

        There is no such limit where chunks also divide the model among delegates or fetchers.
        """
        route = MODES[self.federate.mode]
        is_divided = self.topology.type == "groups" or not route.fetches_whole_updates
        is_chosen = self.chunk.num_chunks != ChunkSection().num_chunks
        if is_divided or is_chosen or not self._compression().is_layered:
            return MAX_CHUNKS
        share = max(self.chunk.progressive_share, CODECS[self.chunk.compression].usual_share())
        least = least_chunks(self.federate.client_num, coarse_cut) if route.has_committees else 1
        return max(least, math.ceil(share * spec.nbytes / MIN_SENT_BYTES))

    def _cut(
        self,
        spec: ModelSpec,
        architecture: Architecture | None,
        most: int,
        has_limit: bool,
        is_even: bool,
    ) -> Layout:
        """Cut a model, aiming for no more than ``most`` chunks."""
        for_members = 0
        if MODES[self.federate.mode].has_committees:
            # Exact averages in groups need many chunks, to pass through the levels in a stream.
            is_small = CODECS[self.chunk.compression].usual_share() < 1
            if is_even and (is_small or self.topology.type != "groups"):
                return self._cut_into_shares(spec, most)
            for_members = most_chunks(self.federate.client_num)
        wanted = max(self.chunk.num_chunks, for_members)
        num_chunks = max(1, min(wanted, most))
        block_size = self.chunk.block_size
        chosen = "uniform" if for_members else self.chunk.architecture
        if architecture is None or chosen == "uniform":
            # Stored runs of the mode swarm have this cut, and their terms do not name it.
            is_limited = has_limit and self.federate.mode not in ("swarm", "distributed")
            cut = cut_with_limit if is_limited else cut_model
            return cut(spec, num_chunks=num_chunks, block_size=block_size)
        if chosen != "auto":
            architecture = replace(architecture, family=chosen)
        return cut_by_architecture(spec, architecture, num_chunks=num_chunks, block_size=block_size)

    def _cut_into_shares(self, spec: ModelSpec, most: int) -> Layout:
        """Cut a model so that all members can lead equal shares of it."""
        members = self.federate.client_num
        sent = round(CODECS[self.chunk.compression].usual_share() * spec.nbytes)
        wanted = chunks_to_share_out(members, sent)
        if self.topology.type == "groups":  # where the delegates need equal shares
            members = min(self.topology_terms().sections, ENOUGH_CHUNKS)
            wanted = members * max(
                1, chunks_to_share_out(self.topology.group_size, sent) // members
            )
        if self.chunk.num_chunks != ChunkSection().num_chunks:
            wanted = max(self.chunk.num_chunks, chunks_to_share_out(members, 0))
        num_chunks = max(1, min(wanted, most))
        compression = self._compression()
        layers = CODECS[compression.codec].layers_for_leads(compression)
        return cut_evenly(
            spec,
            num_chunks=num_chunks,
            block_size=self.chunk.block_size,
            multiple=members,
            files_per_chunk=layers + 1,
        )

    def with_stages(self, cut: Layout, *, has_thresholds: bool = True) -> Layout:
        """Return a layout with the files that the configured stages write."""
        compression = self._compression()
        optimizer = make_aggregator(self.federate.aggregator).optimizer
        has_halves = any(map(cut.spec.is_half_parameter, cut.spec.tensors))
        has_leads = MODES[self.federate.mode].has_committees
        layout = replace(
            cut,
            compression=compression,
            num_layers=CODECS[compression.codec].layers_for_leads(compression) if has_leads else 0,
            is_masked=self.federate.secure_sums,
            threshold_seed=self.swarm.seed if has_thresholds and has_halves else None,
            has_groups=self.topology_terms().groups > 1,
        )
        layout = replace(layout, has_wide_means=needs_wide_means(layout, optimizer))
        if layout.num_files > MAX_CHUNKS:
            raise ConfigError(
                f"The layers of {len(layout.chunks)} chunks would be {layout.num_files} files, "
                f"more than the maximum of {MAX_CHUNKS}: choose a smaller chunk.num_chunks."
            )
        for chunk in layout.chunks:
            layout.file_bounds(chunk.index)  # raises early if a tensor's name cannot be used
        return layout

    def _compression(self) -> Compression:
        chunk = self.chunk
        if chunk.zstd_level and find_spec("zstandard") is None:
            raise ConfigError(
                f"chunk.zstd_level is {chunk.zstd_level}, which needs a missing package: "
                f"{install_command('zstd')}, or set it to 0 at every peer."
            )
        delta = chunk.delta and not self.federate.secure_sums  # masked updates are changes already
        return Compression(
            chunk.compression,
            delta,
            chunk.topk_share,
            chunk.zstd_level,
            progressive_share=chunk.progressive_share,
        )

    def terms(self, spec: ModelSpec, layout: Layout) -> Terms:
        """Return the genesis's terms: all settings that the peers of a swarm must share."""
        federate = self.federate
        is_reduced = MODES[federate.mode].has_committees  # which average no late or older chunks
        secure_sums = secure_sum_terms(self)
        codec = CODECS[layout.compression.codec]
        topology = self.topology_terms()
        graphs = hash_first_graphs(
            topology, self.swarm.seed, federate.client_num, federate.total_round_num
        )
        terms = Terms(
            name=self.swarm.name,
            mode="swarm" if federate.mode == "distributed" else federate.mode,
            aggregator=federate.aggregator,
            seed=self.swarm.seed,
            model=model_term(spec, with_buffers=self._must_agree_on_buffers(layout)),
            layout=layout.digest,
            topology=msgspec.structs.replace(topology, graph=graphs),
            rounds=RoundTerms(
                total=federate.total_round_num,
                client_num=federate.client_num,
                min_members=max(federate.min_members, secure_sums.needed if secure_sums else 0),
                join_timeout=federate.join_timeout,
                train_timeout=federate.train_timeout,
                exchange_timeout=self.bittorrent.timeout,
                quorum=federate.quorum,
                min_completion_ratio=self.bittorrent.min_completion_ratio,
                max_staleness=0 if is_reduced else federate.max_staleness,
                fill_max_age=self.bittorrent.fill_max_age,
                max_num_samples=federate.max_num_samples,
                fill="renormalise" if is_reduced else self.bittorrent.fill,
                fill_decay=self.bittorrent.fill_decay,
                critical_share=self.bittorrent.critical_share,
                sample=0.0 if federate.sample == 1 else federate.sample,
                written=timings_set_to_defaults(self),
            ),
            compression=layout.compression.name
            + (THRESHOLDS if layout.has_thresholds else codec.genesis_suffix)
            + COARSE_CUTS.get(layout.coarse_cut, ""),
            fragment_share=1.0
            if MODES[federate.mode].fetches_whole_updates
            else federate.fragment_share,
            collect_share=federate.collect_share if is_reduced else 0.0,
            aggregation=aggregation_terms(self),
            architecture=EVEN_CUT if layout.is_even else self.chunk.architecture,
            overlap=federate.overlap,
            clip_norm=federate.clip_norm,
            admission=self.admission_terms(),
            privacy=privacy_terms(self),
            secure_sums=secure_sums,
            compared=spec.compared,
            metrics=metric_terms(self),
            start_weights=federate.start_weights,
            drift_correction=is_in_force(self, DRIFT_KEY),
            adam_correction=is_in_force(self, ADAM_KEY),
        )
        return terms.within_bounds()

    def _must_agree_on_buffers(self, layout: Layout) -> bool:
        """Whether buffers are sent or merged differently from parameters.

        Only then must peers agree on which tensors are buffers; otherwise the terms leave it out.
        """
        aggregator = make_aggregator(self.federate.aggregator, aggregation_terms(self))
        return (
            layout.compression.codec != "none"
            or layout.compression.delta
            or layout.has_thresholds
            or aggregator.optimizer is not None
            or aggregator.has_controls
            or is_in_force(self, DRIFT_KEY)
            or is_in_force(self, ADAM_KEY)
            or aggregator.choose is not None
            or self.federate.clip_norm > 0
            or self.bittorrent.fill == "recycle"
        )

    def new_run_id(self) -> str:
        """Return the configured ``swarm.run_id``, or a new random one."""
        return self.swarm.run_id or secrets.token_hex(16)


ConfigSource = PeerConfig | str | os.PathLike[str] | Mapping[str, Any]
"""A configuration, the path of a YAML file, or a dictionary with nested or dotted keys."""

ConfigSources = ConfigSource | Sequence[ConfigSource]
"""One source, or a list in which the keys of later sources replace those of earlier ones."""


def _resolved(config: PeerConfig) -> PeerConfig:
    """Return a configuration that was built from its sections with the values for ``auto``."""
    if AUTO in (config.federate.mode, config.chunk.frozen):
        with suppress(ConfigError):
            return config.checked()
    return config


def _left_open(config: PeerConfig) -> set[str]:
    """Return the keys whose values a peer does not take as fixed."""
    unset = {path for path in PACE_KEYS if not is_given(config, path)}
    return unset | {MODE} if is_auto(config) else unset


def _plain_names_in(data: object) -> dict[str, str]:
    """Return the keys that a file or dictionary sets by a plain name, each with that name."""
    return {PLAIN_NAMES[name]: name for name in plain_entries(data)}


def _build(kind: type[PeerConfig], keys: dict[str, Any], names: Mapping[str, str]) -> PeerConfig:
    """Return the validated configuration for a result of ``check_keys``.

    Args:
        names: what messages call the keys that the user knows by another name.
    """
    keys = merge_keys(kind, keys_from_environment(DEFAULTS_VARIABLE), keys)
    keys = _with_overrides(keys, keys_from_environment(OVERRIDES_VARIABLE))
    origin = replace(given_in(keys), arguments=tuple(names.items()))
    try:
        config = replace(_convert(kind, keys), _origin=origin)
        if "client_num" not in keys.get("federate", {}):
            config = with_settings(config, {"federate.client_num": _default_client_num(config)})
        config = fill(config, dependent_defaults(config))
        config = with_usual_direction(config)
        return choose(config) if config.federate.mode == AUTO else config.validated()
    except ConfigError as error:
        error.args = (name_arguments(str(error), names.items()),)
        raise


def _default_client_num(config: PeerConfig) -> int:
    """Return the number of members that a custom graph names, if that is more than the default."""
    topology = config.topology
    if topology.type != "custom" or not topology.use or topology.members:
        return config.federate.client_num
    named = set(topology.custom_graph).union(*topology.custom_graph.values())
    return max(config.federate.client_num, len(named))


def update_spec(config: PeerConfig, model: ModelSpec) -> ModelSpec:
    """Return the tensors that peers exchange: the model, and what a correction adds to it."""
    shares_dtype = "I32" if config.federate.secure_sums else "F32"
    if is_in_force(config, DRIFT_KEY):
        return with_controls(model, shares_dtype=shares_dtype)
    if is_in_force(config, ADAM_KEY):
        return with_sizes(model, shares_dtype)
    return make_aggregator(config.federate.aggregator).update_spec(model)


def keys_from_environment(variable: str) -> dict[str, Any]:
    """Return the keys in the file that an environment variable names; none if it is not set."""
    file = os.environ.get(variable)
    return check_keys(PeerConfig, read_yaml(Path(file))) if file else {}


def _with_overrides(keys: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys with the overrides, whose ``topology.members`` apply only to a user's graph.

    A launcher always lists its copies there, since it cannot know which topology a program sets.
    """
    merged = merge_keys(PeerConfig, keys, overrides)
    topology = merged.get("topology", {})
    kind = str(topology.get("type"))
    if "members" in overrides.get("topology", {}) and kind != "custom" and not is_registered(kind):
        merged["topology"] = {**topology, "members": []}
    return merged


def dotted(values: Mapping[str, object]) -> dict[str, object]:
    """Return keyword arguments such as ``federate__mode`` by the dotted names of their keys."""
    return {name.replace("__", "."): value for name, value in values.items()}


class MergedSources(NamedTuple):
    """The keys of some sources and the files among these; the rest is as in ``Origin``.

    Attributes:
        is_proposal: as ``proposes_rounds``.
    """

    keys: dict[str, Any]
    files: list[Path]
    state_beside_file: str
    arguments: dict[str, str]
    is_proposal: bool


def merge_sources(*sources: ConfigSource) -> MergedSources:
    """Merge sources as ``combine_sources`` does, but add no defaults."""
    merged: dict[str, Any] = {}
    files: list[Path] = []
    names: dict[str, str] = {}
    beside = ""
    is_proposal = False
    for source in sources:
        if isinstance(source, PeerConfig):
            keys, origin = _read_config(source), source._origin
        elif isinstance(source, Mapping):
            keys, origin = check_keys(PeerConfig, source), _origin_of(source)
        elif isinstance(source, (str, os.PathLike)):
            files.append(Path(os.path.expanduser(source)))
            keys, origin = _read_file(files[-1])
            _check_same_run(merged.get("swarm", {}), keys.get("swarm", {}), files)
        else:
            raise ConfigError(
                f"The configuration is {quoted(source)}: give a PeerConfig, the path of a YAML "
                "file, or a dictionary."
            )
        merged = merge_keys(PeerConfig, merged, keys)
        replaced = flatten(PeerConfig, keys)
        names = {key: name for key, name in names.items() if key not in replaced}
        names.update(origin.arguments)
        if "storage.state_dir" in replaced:
            beside = origin.state_beside_file
        if ROUNDS in replaced:
            is_proposal = isinstance(source, PeerConfig) and proposes_rounds(source)
    return MergedSources(merged, files, beside, names, is_proposal)


def combine_sources(*sources: ConfigSource) -> PeerConfig:
    """Return the configuration in which each key of a later source replaces an earlier one.

    Raises:
        ConfigError: the text names the wrong key, and its file if there is one.
    """
    merged = merge_sources(*sources)
    try:
        config = _build(PeerConfig, merged.keys, merged.arguments)
    except ConfigError as error:
        if not merged.files:
            raise
        raise ConfigError(f"{' with '.join(map(str, merged.files))}: {error}") from error
    if merged.is_proposal:
        config = as_proposal(config)
    origin = config._origin
    # OVERRIDES_VARIABLE may have replaced the directory.
    if config.storage.state_dir == merged.keys.get("storage", {}).get("state_dir"):
        origin = replace(origin, state_beside_file=merged.state_beside_file)
    return replace(config, _origin=origin)


def _check_same_run(before: Mapping[str, Any], new: Mapping[str, Any], files: list[Path]) -> None:
    """Refuse a site's file with that of another run or site, given their sections ``swarm``."""
    sites = before.get("site"), new.get("site")
    if len(files) > 1 and all(sites) and sites[0] != sites[1]:
        raise ConfigError(
            f"{files[-1]} is for {sites[1]}, but an earlier file is for {sites[0]}: after the "
            "swarm's file, give only this site's own file."
        )
    names = before.get("name"), new.get("name")
    if len(files) > 1 and all(names) and names[0] != names[1] and "site" in {**before, **new}:
        raise ConfigError(
            f"swarm.name is {names[0]!r} in {files[-2]} and {names[1]!r} in {files[-1]}: give the "
            "two files of one run."
        )


def _origin_of(data: object) -> Origin:
    """Return the origin of a file or dictionary."""
    return Origin(arguments=tuple(_plain_names_in(data).items()))


def _read_config(config: PeerConfig) -> dict[str, Any]:
    """Return the keys of a configuration, without those that it has left open."""
    data = asdict(config)
    del data["_origin"]
    data = as_given(config, data)
    removed = {path: None for path in config._origin.removed if not is_given(config, path)}
    return check_keys(PeerConfig, data | removed)


def _read_file(file: Path) -> tuple[dict[str, Any], Origin]:
    """Return the keys in a file, and how it has written them."""
    data = read_yaml(file, "give the path of a YAML file, or let `p2pfl-torrent init` write one.")
    origin = _origin_of(data)
    try:
        keys = check_keys(PeerConfig, data)
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from error
    try:
        state = _convert(PeerConfig, keys).storage.state_dir
    except ConfigError as error:
        raise ConfigError(f"{file}: {name_arguments(str(error), origin.arguments)}") from error
    if not state:
        return keys, origin
    holder, name = places_of(data, "storage.state_dir")[0]
    is_relative = state == os.path.join(os.getcwd(), holder[name])
    beside = os.path.abspath(file.parent / holder[name])
    if is_relative and beside != os.path.abspath(state):
        origin = replace(origin, state_beside_file=beside)
    return keys, origin


def _convert(kind: type[PeerConfig], keys: Mapping[str, Any]) -> PeerConfig:
    """Check the types in a result of ``check_keys``; the configuration is not validated."""
    try:
        return msgspec.convert(without_removed(keys), prepared(kind))
    except msgspec.ValidationError as error:
        raise ConfigError(readable_error(kind, str(error), keys)) from error


def config_warnings(config: PeerConfig) -> Iterator[str]:
    """Yield a warning for each setting that does less than a user may expect."""
    yield from unread_keys(config, make_aggregator(config.federate.aggregator))
    yield from yielded_corrections(config)
    yield from learning_warnings(config)
    yield from metric_warnings(config)
    yield from privacy_warnings(config)
    yield from _robustness_warnings(config)
    yield from _graph_warnings(config)
    if problem := missing_members(config):  # round 1 still begins after federate.join_timeout
        yield problem


def _graph_warnings(config: PeerConfig) -> Iterator[str]:
    federate = config.federate
    terms = config.topology_terms()
    round = first_disconnected_round(
        terms, config.swarm.seed, federate.client_num, federate.total_round_num
    )
    if round:
        yield (
            f"The graph of topology {config.topology.type!r} is not connected in round {round} "
            f"with {federate.client_num} members (federate.client_num), so the peers add links "
            "between its parts. To decide on all links yourself, return connected graphs."
        )
    if nodes := first_misordered_nodes(terms, config.swarm.seed, federate.client_num):
        yield (
            f"The nodes of topology {config.topology.type!r} are text, so {nodes[0]!r} comes "
            f"before {nodes[1]!r} among the members. To order them by number in a new swarm, make "
            "them integers, for example with nodetype=int in networkx.read_edgelist."
        )


def _robustness_warnings(config: PeerConfig) -> Iterator[str]:
    federate = config.federate
    is_robust = make_aggregator(federate.aggregator).combine is not None
    has_lossy_averages = federate.mode == "reduce" and not config._compression().is_exact
    if has_lossy_averages and (is_robust or federate.clip_norm):
        defence = federate.aggregator if is_robust else "federate.clip_norm"
        is_one_enough = federate.client_num == 2 or config.topology.type == "groups"
        members = "one dishonest member" if is_one_enough else "two dishonest members"
        yield (
            f"With chunk.compression: {config.chunk.compression} in the mode reduce, {members} "
            f"can replace the model despite {defence}. "
            "Set chunk.compression: none, or federate.mode: swarm."
        )


def learning_warnings(config: PeerConfig) -> Iterator[str]:
    """Yield a sentence for each setting with which a model can learn more slowly than by averaging.

    docs/results has the measurements ("Every setting, on two models").
    """
    chunk, federate = config.chunk, config.federate
    if chunk.compression == "topk" and chunk.topk_share < 1:
        yield (
            f"chunk.compression: topk sends {chunk.topk_share:.0%} of an update's changes in each "
            "round, so a model that still changes much can fall behind plain averaging. Raise "
            "chunk.topk_share, or choose int8 with chunk.delta."
        )
    optimizer = make_aggregator(federate.aggregator).optimizer
    if optimizer is not None and (optimizer.is_adaptive or federate.server_lr < SMALL_OUTER_RATE):
        yield (
            f"federate.aggregator: {federate.aggregator} makes small steps with "
            f"federate.server_lr: {federate.server_lr:g}, so a model can fall behind plain "
            "averaging. Tune federate.server_lr, and compare with fedavg."
        )
    if federate.aggregator == "krum":
        yield (
            "federate.aggregator: krum uses only one member's update in each round, so a model can "
            "fall behind plain averaging. Choose multi_krum unless updates cannot be averaged."
        )
