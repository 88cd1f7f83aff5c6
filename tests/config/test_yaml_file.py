"""Reading YAML: merge keys, and files made to use much time, memory or stack."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config import yaml_file as module
from p2pfl_torrent.config.yaml_file import MAX_DEPTH, parse_yaml, read_yaml
from p2pfl_torrent.core.errors import ConfigError

MERGED = """
slow: &slow {timeout: 900, linger: 60}
patient: &patient {linger: 30, fill: last}
bittorrent:
  timeout: 300
  <<: [*slow, *patient]
"""

NESTED = "a0: &a0 {x: 1}\n" + "".join(
    f"a{level}: &a{level} {{<<: [{', '.join([f'*a{level - 1}'] * 10)}]}}\n" for level in range(1, 9)
)


@pytest.fixture(params=["CSafeLoader", "SafeLoader"], autouse=True)
def _parser(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PARSER", getattr(yaml, request.param))


def test_own_values_precede_merged_ones_and_earlier_merged_sections_precede_later_ones() -> None:
    assert parse_yaml(MERGED)["bittorrent"] == {"timeout": "300", "linger": "60", "fill": "last"}


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (NESTED, "it has more than 524,288 values, aliases (*name) included"),
        ("[" * 400_000, "lists or sections are nested too deeply"),
        ("a: &a [*a]", "there is no &a before *a"),
        ("<<: 3", "<< needs a section, such as *name of one marked &name"),
        ("a: 1\n---\nb: 2", "line 2: a second document begins here: use one file for each"),
        ("a: `b`", "a value cannot begin with `: put it in quotes"),
        ("a: b: c", "there is a second colon, or the line is indented more than the one above"),
        ("a: [1,\n2", "line 2: it ends before a bracket or a quote is closed"),
        ("a: 'b", "it ends before a bracket or a quote is closed"),
        ("a:\n\tb: 1", "line 2: there is a tab: indent with spaces"),
        ("a: !!python/object:os.system {}", "is not allowed"),
        (f"{'k' * 200}: 1\n{'k' * 200}: 2", f"{'k' * 77}... is there twice"),
    ],
)
def test_invalid_yaml_is_an_error(text: str, error: str, tmp_path: Path) -> None:
    file = tmp_path / "file.yaml"
    file.write_text(text)
    with pytest.raises(ConfigError) as raised:
        read_yaml(file)
    assert str(raised.value).startswith(f"{file}: not valid YAML near line ")
    assert error in str(raised.value)


def test_the_greatest_depth_can_be_read() -> None:
    data: Any = parse_yaml("[" * MAX_DEPTH + "]" * MAX_DEPTH)
    for _ in range(MAX_DEPTH - 1):
        [data] = data
    assert data == []


def test_a_configuration_may_have_anchors(tmp_path: Path) -> None:
    file = tmp_path / "swarm.yaml"
    file.write_text("federate: &base {client_num: 4}\n" + "topology: {use: yes}\n")
    assert PeerConfig.load(file).federate.client_num == 4
