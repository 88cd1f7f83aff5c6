from p2pfl_torrent.config import KeyReference, list_keys
from scripts.configuration_reference import PAGE, main, markdown


def test_the_page_is_up_to_date() -> None:
    assert PAGE.read_text(encoding="utf-8") == markdown(list_keys()), (
        "run: python scripts/configuration_reference.py"
    )
    assert main(["--check"]) == 0


def test_vertical_bars_in_cells_are_escaped() -> None:
    row = KeyReference("chunk.size", "int | None", "3", "local", "a | b", "why")
    assert "| `size` | int \\| None | `3` | local | a \\| b |" in markdown([row])
