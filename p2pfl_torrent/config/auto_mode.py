"""``federate.mode: auto``: chooses the route, the overlay and the codec from the other settings.

The choice is made when a configuration is read, so all other code sees only the chosen values.
"""

from collections.abc import Iterator
from itertools import product

from p2pfl_torrent.config.combination_checks import check_config
from p2pfl_torrent.config.config_schema import TopologySection
from p2pfl_torrent.config.open_keys import MODE, Settings, fill, is_auto, with_settings
from p2pfl_torrent.config.sections import Sections
from p2pfl_torrent.config.stages import unread_keys
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.aggregators import make_aggregator
from p2pfl_torrent.core.model.codecs import CODECS
from p2pfl_torrent.core.routes import MODES
from p2pfl_torrent.core.terms.genesis import Terms
from p2pfl_torrent.core.terms.topology_names import BUILT_IN
from p2pfl_torrent.wording import LOSSY_IF_SLOW

OVERLAY, CODEC = "topology.type", "chunk.compression"

MOST_PEERS_WITHOUT_GROUPS = 64
MOST_PEERS_BY_CODEC = {"progressive": 39}  # its manifests list eight files for each chunk
PREFERRED_CODECS = ("progressive", "none")


def choose[Config: Sections](config: Config) -> Config:
    """Return the first valid candidate, of those that leave the fewest given keys without effect.

    Raises:
        ConfigError: no candidate is valid.
    """
    valid, reasons = [], {}
    for settings in _candidates(config):
        candidate = fill(config, settings)
        try:
            check_config(candidate)
        except ConfigError as error:
            reasons[settings[MODE]] = str(error)  # the last candidate of a mode demands the least
            continue
        if not _count_unread(candidate):
            return candidate
        valid.append(candidate)
    if valid:
        return min(valid, key=_count_unread)
    # A mistake that is not about the mode must be mended in any case.
    distinct = {reason for reason in reasons.values() if MODE not in reason} or {*reasons.values()}
    if len(distinct) == 1:
        raise ConfigError(distinct.pop())
    listed = " ".join(f"With {mode}: {reason}" for mode, reason in reasons.items())
    raise ConfigError(f"federate.mode is auto, and no mode fits the other settings. {listed}")


def _candidates(config: Sections) -> Iterator[Settings]:
    """Yield the possible choices, the best one first."""
    routes = [("reduce", "groups"), ("reduce", "full"), ("swarm", "mesh")]
    if config.topology.type == "mesh" and config.topology.use and OVERLAY in config._origin.given:
        del routes[:-1]  # reduce would replace the mesh by a full overlay
    for (mode, overlay), codec in product(routes, PREFERRED_CODECS):
        if overlay != "groups" or _suits_groups(config, codec):
            yield {MODE: mode, OVERLAY: overlay, CODEC: codec}


def _suits_groups(config: Sections, preferred_codec: str) -> bool:
    """Whether a swarm is faster with groups, or the user has chosen their size."""
    codec = config.chunk.compression if CODEC in config._origin.given else preferred_codec
    is_large = config.federate.client_num > MOST_PEERS_BY_CODEC.get(
        codec, MOST_PEERS_WITHOUT_GROUPS
    )
    return is_large or config.topology.group_size != TopologySection().group_size


def _count_unread(config: Sections) -> int:
    # A local key must not change the choice, since sites may differ in it.
    shared = with_settings(config, {"network.uplink": 0, "bittorrent.announcements": "pubsub"})
    return len(list(unread_keys(shared, make_aggregator(config.federate.aggregator))))


def adopt_choice[Config: Sections](config: Config, theirs: Terms) -> Config:
    """Return the configuration with an existing swarm's choice in place of its own.

    Another version may have chosen otherwise. Given keys stay, and the configuration is returned
    unchanged if it does not have ``auto``, or if that choice does not fit it.
    """
    route, overlay = MODES.get(theirs.mode), theirs.topology.type
    overlays = (*BUILT_IN, config.topology.type)
    if not (is_auto(config) and route and route.has_common_model and overlay in overlays):
        return config
    names = (part.partition(":")[0] for part in theirs.compression.split("+"))
    codec = next((name for name in names if name in CODECS), "none")
    adopted = fill(config, {MODE: theirs.mode, OVERLAY: overlay, CODEC: codec})
    try:
        check_config(adopted)
    except ConfigError:
        return config
    if OVERLAY in config._origin.given and adopted.topology_type() != config.topology_type():
        return config
    return adopted


def describe_choice(config: Sections) -> str:
    """Describe what ``auto`` has chosen; return an empty string for other modes."""
    if not is_auto(config):
        return ""
    values = {OVERLAY: config.topology_type(), CODEC: config.chunk.compression}
    chosen = [f"{key}: {value}" for key, value in values.items() if key not in config._origin.given]
    details = f", with {' and '.join(chosen)}" if chosen else ""
    choice = f"federate.mode: auto chose {config.federate.mode}{details}."
    follows_links = f"{CODEC}: progressive" in chosen and not config.chunk.progressive_share
    if follows_links and config.bittorrent.enable:
        return f"{choice} {LOSSY_IF_SLOW}"
    return choice


def outgrown_warning(config: Sections, members: int) -> str:
    """Return a warning if ``auto`` would choose more groups for so many members, else ``""``."""
    if not is_auto(config) or members <= MOST_PEERS_WITHOUT_GROUPS:
        return ""
    groups = config.topology_terms().groups
    if members <= groups * MOST_PEERS_WITHOUT_GROUPS:
        return ""
    try:
        larger = choose(with_settings(config, {"federate.client_num": members}))
    except ConfigError:
        return ""
    if larger.topology_terms().groups <= groups:
        return ""
    return (
        f"The swarm has {members} members, but federate.mode: auto chose its overlay for "
        f"{config.federate.client_num}, so exchanges take longer than they need to. Set "
        f"federate.client_num to about {members} for the next run."
    )
