"""Tells for each module which clock and which randomness its code gets in a virtual fleet."""

import enum
import os
import sys
from collections.abc import Collection, Iterable
from pathlib import Path

PEER_PACKAGES = ("p2pfl_torrent", "testnet", "libp2p", "trio", "anyio")

REAL_CLOCK = (
    # They load data.
    "datasets", "fsspec", "h5py", "huggingface_hub", "kaggle", "kagglehub", "litdata", "monai.data",
    "pandas", "polars", "pooch", "pyarrow", "streaming", "tensorflow_datasets", "torchdata",
    "torchvision", "webdataset", "zarr",
    # They wait for threads, workers and compilers.
    "asyncio", "billiard", "concurrent", "dask", "distributed", "filelock", "joblib", "loky",
    "multiprocess", "multiprocessing", "numba", "pathos", "psutil", "queue", "ray", "selectors",
    "subprocess", "threading", "torch", "triton",
    # They call services.
    "aiobotocore", "aiohttp", "azure", "backoff", "boto3", "botocore", "gcsfs", "google", "grpc",
    "http", "httpcore", "httpcore2", "httpx", "httpx2", "jwt", "kafka", "minio", "paho", "paramiko",
    "psycopg", "pymongo", "redis", "requests", "s3fs", "s3transfer", "socket", "sqlalchemy", "ssl",
    "tenacity", "urllib", "urllib3", "websocket", "websockets", "zmq",
    # They log results or show progress.
    "aim", "clearml", "codecarbon", "comet_ml", "dvclive", "mlflow", "neptune", "neptune_scale",
    "opentelemetry", "rich", "sacred", "sentry_sdk", "swanlab", "tensorboard", "tensorboardX",
    "tqdm", "trackio", "wandb",
    # They make names that must differ between runs.
    "tempfile", "uuid",
)  # fmt: skip
"""Libraries that deal with the world outside the fleet. A user's files may have the same names."""

INSTALLED = frozenset({"site-packages", "dist-packages"})

SECRET_MAKERS = ("secrets", "random", "nacl", "cryptography", "Crypto", "coincurve", "noise")
"""Packages that draw random bytes for their callers, which may be the peer or the program."""


class Caller(enum.Enum):
    """A kind of code."""

    PEER = enum.auto()
    PROGRAM = enum.auto()
    OUTSIDE = enum.auto()


class Callers(dict[str, Caller]):
    """The kind of each module, by its name.

    Args:
        real_clock: modules and packages that the user adds to ``REAL_CLOCK``.
    """

    def __init__(self, real_clock: Iterable[str] = ()) -> None:
        self._real_clock = tuple(real_clock)

    def __missing__(self, module: str) -> Caller:
        if is_within(module, PEER_PACKAGES):
            self[module] = Caller.PEER
        elif is_within(module, self._real_clock) or (
            is_within(module, REAL_CLOCK) and not _is_users_file(module)
        ):
            self[module] = Caller.OUTSIDE
        else:
            self[module] = Caller.PROGRAM
        return self[module]


def _is_users_file(module: str) -> bool:
    """Return whether a module was loaded from outside Python's library and installed packages."""
    file = getattr(sys.modules.get(module), "__dict__", {}).get("__file__")
    if not isinstance(file, str) or not os.path.isabs(file):
        return False  # built in, or made by a library
    path = Path(file)
    if path.is_relative_to(Path(os.__file__).parent) or INSTALLED.intersection(path.parts):
        return False
    depth = module.count(".") + (path.stem == "__init__")
    root = path.parents[min(depth, len(path.parents) - 1)]
    # `pip install --target` puts a library anywhere, beside a record that lists its files.
    line = f"\n{path.relative_to(root)},".encode()
    return not any(
        line in b"\n" + record.read_bytes() for record in root.glob("*.dist-info/RECORD")
    )


def is_within(module: str, packages: Collection[str]) -> bool:
    """Return whether a module is one of these packages, or a part of one."""
    return any(module == package or module.startswith(f"{package}.") for package in packages)


def calling_module(skipped: Collection[str] = ()) -> str:
    """Return the name of the module that has called the function which asks.

    Args:
        skipped: top-level packages whose callers count in their place.
    """
    frame = sys._getframe(1).f_back
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if not skipped or module.partition(".")[0] not in skipped:
            return module
        frame = frame.f_back
    return ""  # the interpreter itself has called, as for an exit handler
