import ast
import re

import pytest

import p2pfl_torrent
from scripts.api_reference import GROUPS, ON_THE_PAGE_OF_LOGS, PAGE, locate, main, markdown, prose

CALLED_BY_THE_LIBRARY = {
    "PeerConfig": "checked validated",
    "GradientStats": "has_samples try_samples watch recall skip moments snip fisher",
    "Scaffold": "begin problem controls",
    "Aggregator": "update_spec state_spec first_state of_the_best",
}
CALLED_BY_A_TRAINER = re.compile(r"on_\w+|(load_)?state_dict")


def test_the_page_is_up_to_date() -> None:
    assert PAGE.read_text(encoding="utf-8") == markdown(), "run: python scripts/api_reference.py"
    assert main(["--check"]) == 0


def test_every_public_name_is_listed_once() -> None:
    groups = [*GROUPS.values(), *ON_THE_PAGE_OF_LOGS.values()]
    names = [name for group in groups for name in group]
    assert sorted([*names, "PeerEvent"]) == sorted(p2pfl_torrent.__all__)


@pytest.mark.parametrize("name", [name for group in GROUPS.values() for name in group])
def test_every_public_method_and_property_is_described(name: str) -> None:
    found = locate(name)
    body = found.body if isinstance(found, ast.ClassDef) else []
    members = {
        each.name for each in body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    public = {each for each in members if not each.startswith("_")}
    public -= set(CALLED_BY_THE_LIBRARY.get(name, "").split())
    if name.endswith("Callback"):
        public = {each for each in public if not CALLED_BY_A_TRAINER.fullmatch(each)}

    section = PAGE.read_text(encoding="utf-8").split(f"\n### {name}\n")[1].split("\n### ")[0]
    section = re.sub(r"\*\*Args\*\*\n\n(- .*\n)+", "", section)  # `config` is an argument, too
    described = re.findall(r"^(?:#### |- )`(?:await )?(\w+)", section, re.MULTILINE)
    for line in re.findall(r"^(.*): as in \[`Peer`\]", section, re.MULTILINE):
        described += re.findall(r"\w+", line)
    assert not public - set(described), "list it in MEMBERS of scripts/api_reference.py"


def test_sections_of_a_docstring_become_lists() -> None:
    docstring = "Adds.\n\nArgs:\n    a, b: two\n        ``int``\n\nReturns:\n    Their sum."
    assert prose(docstring) == "Adds.\n\n**Args**\n\n- `a, b`: two `int`\n\n**Returns**: Their sum."
