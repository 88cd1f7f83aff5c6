"""All source files follow the import rules, and violations are found."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
import tomllib
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.source_rules import everywhere_violations, package_violations

ROOT = Path(__file__).parent.parent
FOLDERS = ("p2pfl_torrent", "testnet", "simulation", "benchmarks", "scripts", "tests")
SETTINGS = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
CONTRACTS = tomllib.loads(SETTINGS)["tool"]["importlinter"]["contracts"]
[ALLOWED] = (each for each in CONTRACTS if each["type"] == "allowed")


def plant(root: Path, path: str, source: str) -> None:
    file = root / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(source, encoding="utf-8")


def run_tool(name: str, *arguments: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run a tool of ``make check``. The environments with other versions do not have them."""
    tool = Path(sys.executable).with_name(name)
    if not tool.exists():
        pytest.skip(f"{name} is not installed")
    variables = {**os.environ, "PYTHONPATH": str(ROOT), "COLUMNS": "1000"}
    command = [tool, *arguments, "--no-cache"]
    return subprocess.run(
        command, cwd=folder, env=variables, capture_output=True, text=True, check=False
    )


def test_all_contracts_are_kept() -> None:
    result = run_tool("lint-imports", folder=ROOT)
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_package_follows_its_rules() -> None:
    assert (ROOT / "p2pfl_torrent" / "core").is_dir()
    found = package_violations(ROOT, ALLOWED["pure"])
    assert not found, "the import rule is broken:\n" + "\n".join(map(str, found))


def test_no_file_has_a_vague_name_or_runs_code_from_data() -> None:
    found = everywhere_violations(ROOT, FOLDERS)
    assert not found, "\n".join(map(str, found))


def foreign_private_names(source: str) -> set[str]:
    """Return the private attributes that the source uses on other objects than ``self``."""
    return {
        node.attr
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute)
        and node.attr.startswith("_")
        and not node.attr.endswith("__")
        and ast.unparse(node.value) not in ("self", "super()")
    }


def test_no_schedule_uses_a_private_name_of_a_peer() -> None:
    assert foreign_private_names("self._peer._print(super()._text).__exit__()") == {"_print"}
    of_other_libraries = {
        "flower.py": {"_call", "_registered_funcs"},
        "lightning_flow.py": {
            "_data_fetcher",
            "_every_n_epochs",
            "_every_n_train_steps",
            "_num_ready_batches_reached",
            "_should_accumulate",
            "_should_check_val_fx",
            "_should_save_on_train_epoch_end",
            "_val_check_time_interval",
        },
        "lightning_progress.py": {
            "_batches_that_stepped",
            "_data_fetcher",
            "_should_accumulate",
            "_should_check_val_fx",
            "_every_n_train_steps",
            "_monitor_candidates",
            "_save_topk_checkpoint",
            "_save_last_checkpoint",
        },
        "logged_losses.py": {"_globalstep_last_logged", "_total_loss_scalar"},
        "program_end.py": {"_current_frames"},
        "sample_counts.py": {"_sampler"},
    }
    package = ROOT / "p2pfl_torrent"
    for file in (*package.glob("integrations/*.py"), package / "peer/ranks/distributed_peer.py"):
        found = foreign_private_names(file.read_text(encoding="utf-8"))
        assert found <= of_other_libraries.get(file.name, set()), f"{file.name}: use ScheduleLink"


@pytest.fixture
def rules() -> dict[str, set[str]]:
    pytest.importorskip("importlinter")
    from tests.import_contracts import read_rules

    return {f".{name}": allowed for name, allowed in read_rules(ALLOWED["packages"]).items()}


def test_packages_of_the_same_layer_do_not_import_each_other(rules) -> None:
    layer = {".protocols", ".overlay", ".learning", ".store"}
    for name in layer:
        assert not rules[name] & layer
    assert [name for name, allowed in rules.items() if "torch" in allowed] == [".learning"]


def test_no_packages_import_each_other_in_a_circle(rules) -> None:
    TopologicalSorter(rules).prepare()


FORBIDDEN = {
    "core/a": ("import json\nimport trio", "core.a:2: core may not import trio"),
    "core/b": ("def f():\n    import torch", "core.b:2: core may not import torch"),
    "core/c": ("if TYPE_CHECKING:\n    import torch", "core.c:2: core may not import torch"),
    "core/d": ("try: f()\nexcept E: import torch", "core.d:2: core may not import torch"),
    "core/e": ("match x:\n    case 1: import torch", "core.e:2: core may not import torch"),
    "core/f": ("import time", "core.f:1: core is sans-IO"),
    "core/g": ("from pathlib import Path", "core.g:1: core is sans-IO"),
    "core/h": ("import logging", "core.h:1: core is sans-IO"),
    "core/i": ("from p2pfl_torrent import Peer", "core.i:1: core may not import p2pfl_torrent"),
    "core/j": ("from .. import overlay", "core.j:1: core may not import p2pfl_torrent.overlay"),
    "core/k": ("import benchmarks", "core.k:1: core may not import benchmarks"),
    "core/model/a": ("import p2pfl_torrent.core.transfer", "core.model.a -> "),
    "core/transfer/a": ("from p2pfl_torrent.core import exchange", "core.transfer.a -> "),
    "core/membership/a": ("def f():\n    from ..exchange import x", "core.membership.a -> "),
    "core/attic/__init__": ("", "- p2pfl_torrent.core.attic"),
    "peer/member/a": ("from p2pfl_torrent.peer.model import x", "peer.member.a -> "),
    "peer/node/a": ("from p2pfl_torrent.peer.base_peer import x", "peer.node.a -> "),
    "drivers/a": ("import libp2p", "drivers.a:1: drivers may not import libp2p"),
    "drivers/b": ("import asyncio", "drivers.b:1: drivers imports asyncio"),
    "protocols/a": ("import p2pfl_torrent.overlay", "protocols.a:1: protocols may not import"),
    "overlay/a": ("from p2pfl_torrent.learning import x", "overlay.a:1: overlay may not import"),
    "learning/a": ("import trio", "learning.a:1: learning may not import trio"),
    "peer/a": ("import torch", "peer.a:1: peer may not import torch"),
    "runlog/view/a": ("import p2pfl_torrent.store", "runlog.view.a:1: runlog.view may not import"),
    "attic": ("", "p2pfl_torrent.attic has no rules"),
    "store/a": ("from p2pfl_torrent.store.b import y", "a circle: p2pfl_torrent.store."),
    "store/b": ("def f():\n    from .a import x", "a circle: p2pfl_torrent.store."),
}
"""A planted module's source, and a part of what import-linter must print about it."""


def test_import_linter_finds_forbidden_imports(tmp_path: Path) -> None:
    plant(tmp_path, "pyproject.toml", SETTINGS)
    for file in ROOT.glob("p2pfl_torrent/**/*.py"):
        plant(tmp_path, str(file.relative_to(ROOT)), "")
    for module, (source, _) in FORBIDDEN.items():
        plant(tmp_path, f"p2pfl_torrent/{module}.py", f"{source}\n")
    result = run_tool("lint-imports", folder=tmp_path)
    assert result.returncode == 1
    assert [words for _, words in FORBIDDEN.values() if words not in result.stdout] == []


def test_ruff_finds_banned_and_relative_imports(tmp_path: Path) -> None:
    sources = [
        "import pickle\n",
        "def f():\n    from cloudpickle import loads\n",
        "import torch as t\nt.load('x')\n",
        "from torch import load\n",
        "import builtins\nrun = builtins.exec\n",
        "from ..core import x\n",
    ]
    plant(tmp_path, "pyproject.toml", SETTINGS)
    for number, source in enumerate(sources):
        plant(tmp_path, f"p2pfl_torrent/store/a{number}.py", source)
    found = run_tool("ruff", "check", "--select=TID", folder=tmp_path).stdout
    assert [each for number, each in enumerate(sources) if f"a{number}.py" not in found] == []


@pytest.mark.parametrize(
    ("path", "source", "line", "what"),
    [
        ("core/a.py", "import random\n\nrandom.random()\n", 3, "random.random"),
        ("core/a.py", "from random import shuffle\n", 1, "random.shuffle"),
        ("core/a.py", "import random as chance\nchance.shuffle([])\n", 2, "random.shuffle"),
        ("core/a.py", "import random\nr = random.Random()\n", 2, "without a seed"),
        ("core/a.py", "import numpy as np\nnp.random.rand(3)\n", 2, "numpy.random.rand"),
        ("core/a.py", "import numpy as np\nnp.random.default_rng()\n", 2, "without a seed"),
        ("core/a.py", "import numpy as np\nnp.load('x')\n", 2, "numpy.load"),
        ("core/a.py", "import numpy as np\nnp.memmap('x')\n", 2, "numpy.memmap"),
        ("core/a.py", "from safetensors.torch import save\n", 1, "framework"),
        ("core/a.py", "from safetensors.numpy import save_file\n", 1, "save_file"),
        ("core/a.py", "x = 1\nopen('x')\n", 2, "calls open()"),
        ("store/a.py", "from p2pfl_torrent.core.b import _x\n", 1, "private"),
        ("store/a.py", "from p2pfl_torrent.core._b import x\n", 1, "private"),
        ("store/a.py", "import importlib\nimportlib.import_module('torch')\n", 2, "import_module"),
        ("store/a.py", "__import__('torch')\n", 1, "__import__"),
        (
            "store/a.py",
            "import p2pfl_torrent.core as _\nimport p2pfl_torrent.core\np2pfl_torrent.peer.x\n",
            3,
            "p2pfl_torrent.peer",
        ),
    ],
)
def test_a_forbidden_import_is_found(
    tmp_path: Path, path: str, source: str, line: int, what: str
) -> None:
    plant(tmp_path, f"p2pfl_torrent/{path}", source)
    found = package_violations(tmp_path, ALLOWED["pure"])
    assert any(
        violation.path == f"p2pfl_torrent/{path}"
        and violation.line == line
        and what in violation.what
        for violation in found
    ), found


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("core/a.py", "import random\n\ndef f(rng: random.Random) -> None: ...\n"),
        ("core/a.py", "from random import Random\nr = Random(7)\n"),
        ("core/a.py", "import numpy as np\n\ndef f(rng: np.random.Generator) -> None: ...\n"),
        ("core/a.py", "import numpy as np\n\ndef f(data: np.memmap) -> None: ...\n"),
        ("core/a.py", "import io\nb = io.BytesIO()\nfrom .b import x\nfrom . import c\n"),
        ("core/a.py", "def f(self):\n    self.open()\n    return self.random.random()\n"),
        ("core/model/a.py", "from ..b import x\nfrom p2pfl_torrent.core import b\n"),
        ("core/exchange/a.py", "from p2pfl_torrent.core.transfer.b import x\nfrom . import c\n"),
        ("learning/a.py", "import torch\nfrom safetensors.torch import save\n"),
        ("cli.py", "from p2pfl_torrent import __version__\nfrom p2pfl_torrent.peer import Peer\n"),
        ("__init__.py", "from p2pfl_torrent.peer import Peer\n"),
        ("__main__.py", "from p2pfl_torrent.cli import main\n"),
    ],
)
def test_allowed_imports_are_not_reported(tmp_path: Path, path: str, source: str) -> None:
    plant(tmp_path, f"p2pfl_torrent/{path}", source)
    assert package_violations(tmp_path, ALLOWED["pure"]) == []


@pytest.mark.parametrize(
    ("path", "source", "what"),
    [
        ("testnet/utils.py", "", "does not say"),
        ("testnet/net_helpers/a.py", "", "does not say"),
        ("testnet/a.py", "eval('1')\n", "eval"),
        ("testnet/a.py", "run = exec\n", "exec"),
        ("testnet/a.py", "import numpy as np\nnp.load('x', allow_pickle=True)\n", "unpickle"),
    ],
)
def test_unsafe_code_is_found(tmp_path: Path, path: str, source: str, what: str) -> None:
    plant(tmp_path, path, source)
    found = everywhere_violations(tmp_path, ("testnet",))
    assert found
    assert what in str(found[0])
    assert str(found[0]).startswith(f"{path}:")


def test_a_models_eval_and_numpys_safe_load_are_allowed(tmp_path: Path) -> None:
    plant(tmp_path, "testnet/a.py", "model.eval()\nnp.load('x', allow_pickle=False)\n")
    assert everywhere_violations(tmp_path, ("testnet",)) == []
