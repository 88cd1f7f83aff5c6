"""All source files follow the import rules, and violations are found."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from tests.import_rules import RULES, everywhere_violations, import_circle, package_violations

ROOT = Path(__file__).parent.parent
FOLDERS = ("p2pfl_torrent", "testnet", "simulation", "benchmarks", "scripts", "tests")


def plant(root: Path, path: str, source: str) -> None:
    file = root / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(source, encoding="utf-8")


def test_every_package_follows_its_rules() -> None:
    assert (ROOT / "p2pfl_torrent" / "core").is_dir()
    found = package_violations(ROOT)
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


def test_packages_of_the_same_layer_do_not_import_each_other() -> None:
    layer = {"protocols", "overlay", "learning", "store"}
    for name in layer:
        assert not RULES[name].packages & layer
    assert [name for name, rules in RULES.items() if "torch" in rules.third_party] == ["learning"]


def test_no_packages_import_each_other_in_a_circle() -> None:
    def below(name: str, above: tuple[str, ...]) -> None:
        assert name not in above, f"packages import each other: {' -> '.join((*above, name))}"
        for lower in RULES[name].packages:
            below(lower, (*above, name))

    for name in RULES:
        below(name, ())


def test_no_modules_import_each_other_in_a_circle() -> None:
    circle = import_circle(ROOT)
    assert not circle, f"modules import each other: {' -> '.join(circle)}"


@pytest.mark.parametrize(
    "source",
    [
        "from p2pfl_torrent.core.a import x\n",
        "from p2pfl_torrent.core import a\n",
        "from p2pfl_torrent.core import x\n",
        "def f():\n    import p2pfl_torrent.core.a\n",
        "if TYPE_CHECKING:\n    from .a import x\n",
    ],
)
def test_a_circle_of_imports_is_found(tmp_path: Path, source: str) -> None:
    plant(tmp_path, "p2pfl_torrent/core/__init__.py", "from .a import x\n")
    plant(tmp_path, "p2pfl_torrent/core/a.py", "from p2pfl_torrent.core.b import y\n")
    plant(tmp_path, "p2pfl_torrent/core/b.py", "y = 1\n")
    assert import_circle(tmp_path) == []
    plant(tmp_path, "p2pfl_torrent/core/b.py", source)
    assert {"p2pfl_torrent.core.a", "p2pfl_torrent.core.b"} <= set(import_circle(tmp_path))


@pytest.mark.parametrize(
    ("path", "source", "line", "what"),
    [
        ("core/a.py", "import json\nimport trio\n", 2, "may not import trio"),
        ("core/a.py", "def f():\n    import torch\n", 2, "may not import torch"),
        ("core/a.py", "try: f()\nexcept E: import torch\n", 2, "may not import torch"),
        ("core/a.py", "try: f()\nfinally: import torch\n", 2, "may not import torch"),
        ("core/a.py", "if x: f()\nelse: import torch\n", 2, "may not import torch"),
        ("core/a.py", "match x:\n    case 1: import torch\n", 2, "may not import torch"),
        ("core/a.py", "import time\n", 1, "sans-IO"),
        ("core/a.py", "from pathlib import Path\n", 1, "sans-IO"),
        ("core/a.py", "import logging\n", 1, "sans-IO"),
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
        ("core/a.py", "from p2pfl_torrent.store import x\n", 1, "p2pfl_torrent.store"),
        ("core/a.py", "from p2pfl_torrent import Peer\n", 1, "may not import p2pfl_torrent"),
        ("core/a.py", "from p2pfl_torrent import overlay\n", 1, "p2pfl_torrent.overlay"),
        ("core/a.py", "from .. import overlay\n", 1, "p2pfl_torrent.overlay"),
        ("core/model/a.py", "from ...store import x\n", 1, "relative import"),
        ("core/model/a.py", "from p2pfl_torrent.core.transfer.b import x\n", 1, "core.transfer"),
        ("core/transfer/a.py", "import p2pfl_torrent.core.exchange.b\n", 1, "core.exchange"),
        ("core/transfer/a.py", "from p2pfl_torrent.core import exchange\n", 1, "core.exchange"),
        ("core/membership/a.py", "def f():\n    from ..exchange import x\n", 2, "core.exchange"),
        ("core/exchange/a.py", "from .. import lifecycle\n", 1, "core.lifecycle"),
        ("core/attic/a.py", "x = 1\n", 1, "has no rules"),
        ("store/a.py", "from ..core import x\n", 1, "relative import"),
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
        ("drivers/a.py", "import libp2p\n", 1, "may not import libp2p"),
        ("drivers.py", "import asyncio\n", 1, "trio"),
        ("protocols/a.py", "import p2pfl_torrent.overlay.b\n", 1, "p2pfl_torrent.overlay"),
        ("overlay/a.py", "from p2pfl_torrent.learning import x\n", 1, "p2pfl_torrent.learning"),
        ("learning/a.py", "import trio\n", 1, "may not import trio"),
        ("peer.py", "import torch\n", 1, "may not import torch"),
        ("runlog/view/a.py", "from p2pfl_torrent.store import x\n", 1, "p2pfl_torrent.store"),
        ("core/a.py", "import benchmarks\n", 1, "may not import benchmarks"),
        ("attic.py", "x = 1\n", 1, "has no rules"),
    ],
)
def test_a_forbidden_import_is_found(
    tmp_path: Path, path: str, source: str, line: int, what: str
) -> None:
    plant(tmp_path, f"p2pfl_torrent/{path}", source)
    found = package_violations(tmp_path)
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
    assert package_violations(tmp_path) == []


@pytest.mark.parametrize(
    ("path", "source", "what"),
    [
        ("testnet/utils.py", "", "does not say"),
        ("testnet/net_helpers/a.py", "", "does not say"),
        ("testnet/a.py", "import pickle\n", "pickle"),
        ("testnet/a.py", "def f():\n    from cloudpickle import loads\n", "cloudpickle"),
        ("testnet/a.py", "import torch as t\nt.load('x')\n", "torch.load"),
        ("testnet/a.py", "from torch import load\n", "torch.load"),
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


def test_a_folder_of_peer_may_not_import_a_higher_one(tmp_path: Path) -> None:
    source = "from p2pfl_torrent.peer.node import ports\nfrom p2pfl_torrent.peer.model import x\n"
    plant(tmp_path, "p2pfl_torrent/peer/member/rounds.py", source)
    [violation] = package_violations(tmp_path)
    assert violation.what == "peer.member may not import peer.model, which is above it"
