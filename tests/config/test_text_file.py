"""Text files as different programs save them."""

import codecs
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pfl_torrent.config import PeerConfig, read_text
from p2pfl_torrent.core.errors import ConfigError
from testnet.plans import description

YAML = "swarm:\n  name: Klinik Süd\nbittorrent:\n  timeout: 90\n"
TOML = 'name = "süd-1"\n[devices]\nsmartphone_low = 2\n'.replace("ü", "u")

SAVED: dict[str, Callable[[str], bytes]] = {
    "Notepad": lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
    "Notepad, as Unicode": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "PowerShell on ARM": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "an old Mac": lambda text: text.replace("\n", "\r").encode(),
    "a chat": lambda text: f"```\n{text}```\n".encode(),
    "a web page": lambda text: text.replace("  ", "\u00a0\u00a0").replace(": ", ":\u00a0").encode(),
}


@pytest.mark.parametrize("program", SAVED)
def test_configurations_and_fleets_are_read_as_saved_by(program: str, tmp_path: Path) -> None:
    swarm, fleet = tmp_path / "swarm.yaml", tmp_path / "fleet.toml"
    swarm.write_bytes(SAVED[program](YAML))
    config = PeerConfig.load(swarm)
    assert (config.swarm.name, config.bittorrent.timeout) == ("Klinik Süd", 90.0)
    fleet.write_bytes(SAVED[program](TOML))
    assert description.load(fleet).peers == 2


@pytest.mark.parametrize(
    ("text", "codec"), [("Süd", "cp1252"), ("Клиника", "cp1251"), ("さくら病院", "cp932")]
)
def test_another_encoding_is_refused_with_its_line(text: str, codec: str, tmp_path: Path) -> None:
    file = tmp_path / "swarm.yaml"
    file.write_bytes(f"swarm:\r\n  name: {text}\r\n".encode(codec))
    with pytest.raises(ConfigError) as raised:
        PeerConfig.load(file)
    assert str(raised.value) == f"{file}: line 2 is not in UTF-8: save the file as UTF-8."


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"", " is empty: was it saved or copied completely?"),
        (b"\0" * 4096, " is empty: was it saved or copied completely?"),  # after a power failure
        ("a: Größe\nb: über\n".encode() + b"c: \xff", ": line 3 is not in UTF-8"),
        ("name: x".encode("utf-16")[:-1], ": line 1 is not in UTF-16"),
        (b"a: 1\0", ": it contains zero bytes; is it a text file?"),
        (b"#" * 2049, ": larger than 2 KiB; is it the right file?"),
    ],
    ids=["empty", "zeros", "stray byte", "half a character", "binary", "large"],
)
def test_a_file_that_is_not_text_is_an_error(data: bytes, error: str, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(data)
    with pytest.raises(ConfigError) as raised:
        read_text(file, 4096 if b"\0" in data else 2048)
    assert str(raised.value).startswith(f"{file}{error}")
