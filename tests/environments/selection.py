"""The tests that run in each environment: few, deterministic, and about what differs there."""

import ast
import re
from collections.abc import Iterator

from tests.environments.building import ROOT


def vector_tests() -> Iterator[str]:
    """Yield the tests of the specifications' vectors: whole files, or the tests that name them."""
    for folder in ("core", "protocols", "overlay/parallel"):
        for path in sorted((ROOT / "tests" / folder).rglob("test_*.py")):
            name, source = path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8")
            if "vectors" in path.name:
                yield name
            elif re.search(r'"vectors["/]|vectors\(', source):
                for node in ast.parse(source).body:
                    is_test = getattr(node, "name", "").startswith("test_")
                    if is_test and re.search("VECTORS|CASES|vector", ast.unparse(node)):
                        yield f"{name}::{node.name}"


SAME_BITS = ("tests/system/test_same_bits.py", *vector_tests())

SYSTEM = (
    "tests/system/test_files.py",
    "tests/store/test_checkpoints.py",
    "tests/store/test_lock.py",
    "tests/overlay/test_identity.py",
    "tests/overlay/connection/test_noise.py",
    "tests/peer/test_two_peers.py",
)

LIBRARIES = (
    "tests/core/model/test_compression.py",  # numpy, Python's zstd
    "tests/kernels/test_replacements.py",  # numba
    "tests/overlay/connection/test_ciphers.py",  # cryptography
    "tests/overlay/connection/test_websocket.py",  # wsproto, h11
    "tests/overlay/connection/test_name_lookup.py",  # dnspython, multiaddr
    "tests/overlay/reach/test_lan_discovery.py",  # zeroconf
    "tests/peer/network/test_router_port.py",  # miniupnpc
    "tests/peer/outputs/test_metrics_export.py",  # prometheus-client, tensorboard
    "tests/learning/test_state.py",  # torch
    "tests/learning/demo/test_datasets.py",  # scikit-learn
    "tests/learning/demo/test_torchvision.py",
    "tests/integrations/test_trainers.py",  # transformers, accelerate, lightning
    "tests/runlog/view/test_display.py",  # rich
    "tests/runlog/view/test_frame.py",
    # matplotlib
    "tests/runlog/page/test_html_page.py::test_the_page_is_valid_and_needs_no_other_files",
    "tests/cli/test_completion_command.py",  # argcomplete
    "tests/config/test_yaml_file.py",  # PyYAML
    "tests/testnet/test_engine.py",  # docker
    "tests/test_distribution.py::test_every_file_of_the_packages_is_in_the_wheel",  # hatchling
)
"""For each library that has wheels for Python 3.15, tests that use it."""

OLD_CALLS = ("-W", "ignore::DeprecationWarning")  # frameworks call their newer dependencies
# Python 3.15 warns of repeated slots in the extension of `kernels`, which transformers imports.
REPEATED_SLOTS = ("-W", "ignore:type builtins.:DeprecationWarning")
FAST = ("-m", "not slow")

SELECTED = {
    "windows": (*SAME_BITS, *SYSTEM, *FAST),
    "arm": (*SAME_BITS, *FAST),
    "recipes": ("tests/environments/recipes.py", *OLD_CALLS),
    "frameworks": ("tests/environments/frameworks.py",),
    "python315": (
        *SAME_BITS,
        *SYSTEM,
        "tests/testnet/processes/test_process_tags.py",
        "tests/overlay/test_missing_packages.py",
        *LIBRARIES,
        *REPEATED_SLOTS,
    ),
    "netem": ("tests/environments/netem.py", "--capture=no"),  # it prints what it has measured
    "venv": ("tests/environments/across.py",),  # in which `make test-all` runs the rest
}
"""The arguments of pytest, by environment."""
