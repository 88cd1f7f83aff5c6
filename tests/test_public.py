"""All public names can be imported from the top of the package."""

import inspect
import re
from typing import get_args

import pytest

import p2pfl_torrent
from p2pfl_torrent import P2PFLError, Peer, PeerEvent

CALLBACKS = {"HuggingFaceCallback", "LightningCallback"}  # their examples are run


@pytest.mark.parametrize("name", sorted(set(p2pfl_torrent.__all__) - CALLBACKS))
def test_a_public_name_can_be_imported(name: str) -> None:
    assert getattr(p2pfl_torrent, name)


def test_every_type_of_event_is_public() -> None:
    assert {event.__name__ for event in get_args(PeerEvent)} <= set(p2pfl_torrent.__all__)


def test_every_documented_error_is_public() -> None:
    texts = [inspect.getdoc(part) or "" for part in (Peer, *vars(Peer).values())]
    named = set(re.findall(r"^\s*(\w+Error):", "\n".join(texts), re.MULTILINE))
    assert {"ConfigError", "UpdateError"} <= named
    for name in named:
        assert issubclass(getattr(p2pfl_torrent, name), P2PFLError)


def test_an_unknown_name_is_an_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Pear'"):
        _ = p2pfl_torrent.Pear
