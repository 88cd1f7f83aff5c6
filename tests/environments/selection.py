"""The tests that run in each environment: few, deterministic, and about what differs there."""

from __future__ import annotations

SAME_BITS = (
    "tests/system/test_same_bits.py",
    "tests/core/test_vectors.py",
    "tests/core/membership/test_overlay_vectors.py",
    "tests/core/privacy/test_secure_sum_vectors.py",
)
OTHER_VECTORS = (
    "tests/core/model/test_progressive.py",
    "tests/core/transfer/test_average_manifest.py",
    "tests/core/membership/test_credentials.py",
    "tests/core/membership/test_member_table.py",
    "tests/core/privacy/test_accounting.py",
    "tests/protocols/test_admission_protocol.py",
    "tests/protocols/test_state_protocol.py",
)
"""Files that check test vectors among other things."""

SYSTEM = (
    "tests/system/test_files.py",
    "tests/store/test_checkpoints.py",
    "tests/store/test_lock.py",
    "tests/overlay/test_identity.py",
    "tests/overlay/connection/test_noise.py",
    "tests/peer/test_two_peers.py",
)

LIBRARIES = (
    "tests/core/model/test_compression.py",  # numpy, zstandard
    "tests/overlay/connection/test_websocket.py",  # wsproto, h11
    "tests/overlay/connection/test_name_lookup.py",  # dnspython, multiaddr
    "tests/overlay/reach/test_lan_discovery.py",  # zeroconf
    "tests/peer/network/test_router_port.py",  # miniupnpc
    "tests/peer/outputs/test_metrics_export.py",  # prometheus-client, tensorboard
    "tests/learning/test_state.py",  # torch
    "tests/learning/test_datasets.py",  # scikit-learn
    "tests/learning/test_torchvision.py",
    "tests/integrations/test_trainers.py",  # transformers, accelerate, lightning
    "tests/progress/test_display.py",  # rich
    "tests/progress/test_frame.py",
    "tests/report/test_html_page.py",  # matplotlib
    "tests/cli/test_completion_command.py",  # argcomplete
    "tests/config/test_yaml_file.py",  # PyYAML
    "tests/testnet/test_engine.py",  # docker
    "tests/testnet/backends/test_ray.py::test_a_stopped_node_has_an_exit_code",
    "tests/test_distribution.py::test_every_file_of_the_packages_is_in_the_wheel",  # hatchling
)
"""For each library with a lower bound, tests that use it."""

OLD_CALLS = ("-W", "ignore::DeprecationWarning")  # old libraries call their newer dependencies
FAST = ("-m", "not slow")

SELECTED = {
    "windows": (*SAME_BITS, *OTHER_VECTORS, *SYSTEM, *FAST),
    "arm": (*SAME_BITS, *OTHER_VECTORS, *FAST),
    "oldest": (*SAME_BITS, *OTHER_VECTORS, *SYSTEM, *LIBRARIES, *OLD_CALLS),
    "conda": (
        *SAME_BITS,
        *OTHER_VECTORS,
        *SYSTEM,
        "tests/testnet/processes/test_process_tags.py",
        *FAST,
    ),
    "newest": ("tests/environments/across.py",),  # .venv, in which `make test-all` runs the rest
}
"""The arguments of pytest, by environment."""
