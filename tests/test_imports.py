"""Slow and large packages are imported only when needed, which keeps processes quick and small."""

import subprocess
import sys

import pytest

COSTLY = ("torch", "networkx", "rich", "sklearn", "torchvision")  # torch takes 135 MB, networkx 11


def loaded_by(module: str) -> list[str]:
    """Import a module in a new interpreter, and return which of the costly packages it imports.

    The package click is hidden: if it is installed, httpx, which libp2p imports, imports rich.
    """
    program = (
        "import sys; sys.modules['click'] = None; "
        f"import {module}; print(*(set({COSTLY}) & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], check=True, capture_output=True, text=True
    )
    return done.stdout.split()


@pytest.mark.thorough
@pytest.mark.parametrize("module", ["p2pfl_torrent", "p2pfl_torrent.peer", "p2pfl_torrent.config"])
def test_importing_a_package_imports_nothing_costly(module: str) -> None:
    assert not loaded_by(module)


@pytest.mark.thorough
def test_a_node_does_not_import_torch() -> None:
    assert not loaded_by("p2pfl_torrent.peer.peer_runner")


@pytest.mark.thorough
def test_training_a_recipe_does_not_import_torchs_compiler_and_sklearn() -> None:
    program = """
import sys
from p2pfl_torrent.cli.training_task import load_tasks
from p2pfl_torrent.config import PeerConfig
[task] = load_tasks(PeerConfig(), 2, [1])
trainer = task.create_trainer()
trainer.train(1)
task.evaluate(trainer.model)
print(*({"torch._dynamo", "sympy", "sklearn"} & set(sys.modules)))
"""
    done = subprocess.run(
        [sys.executable, "-c", program], check=True, capture_output=True, text=True
    )
    assert not done.stdout.split()


@pytest.mark.thorough
def test_the_peer_classes_can_be_imported() -> None:
    program = "from p2pfl_torrent.peer import AsyncPeer, Peer, PeerStoppedError"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_an_unknown_name_is_an_error() -> None:
    from p2pfl_torrent import peer

    with pytest.raises(AttributeError, match="no attribute 'Pear'"):
        _ = peer.Pear
