"""A peer's configuration: its sections and keys, and how they are read from YAML and checked.

config_schema     all sections and keys, with defaults, bounds, descriptions and reasons
sections          the sections together, on which all checks work
text_file         reads a text file in any Unicode encoding
yaml_file         reads YAML into dictionaries and lists
plain_names       the short names of the most used keys
key_validation    converts values to the types of their keys, and words the errors
combination_checks  checks bounds and addresses, and which settings can be combined
peer_config       PeerConfig, and how its sources are combined
chunk_plan        cuts a model into chunks, by the rules of its run
swarm_terms       derives the terms that all peers share, and reads the rules of a stored run
stages            what each setting needs, prevents and reads; refusals follow from that
privacy_settings  checks the keys about privacy, and derives their terms
site_settings     checks the keys about sites, and gives PeerIds their names
term_differences  lists the keys in which two peers' configurations differ
key_texts         describes the keys, for docs/reference and in a new configuration file
"""

from p2pfl_torrent.config.config_schema import MAX_BOOTSTRAP, ChunkSection, TaskSection
from p2pfl_torrent.config.key_texts import KeyReference, annotated_yaml, list_keys
from p2pfl_torrent.config.key_validation import coerce
from p2pfl_torrent.config.peer_config import (
    DEFAULTS_VARIABLE,
    OVERRIDES_VARIABLE,
    ConfigSource,
    ConfigSources,
    PeerConfig,
    combine_sources,
    config_warnings,
    learning_warnings,
)
from p2pfl_torrent.config.privacy_settings import privacy_warnings
from p2pfl_torrent.config.site_settings import SiteNames
from p2pfl_torrent.config.term_differences import explain_differences, tensor_order_in_swarm
from p2pfl_torrent.config.text_file import read_text
from p2pfl_torrent.config.yaml_file import read_yaml

__all__ = [
    "DEFAULTS_VARIABLE",
    "MAX_BOOTSTRAP",
    "OVERRIDES_VARIABLE",
    "ChunkSection",
    "ConfigSource",
    "ConfigSources",
    "KeyReference",
    "PeerConfig",
    "SiteNames",
    "TaskSection",
    "annotated_yaml",
    "coerce",
    "combine_sources",
    "config_warnings",
    "explain_differences",
    "learning_warnings",
    "privacy_warnings",
    "tensor_order_in_swarm",
    "read_text",
    "read_yaml",
    "list_keys",
]
