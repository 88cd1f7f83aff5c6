"""Builds the environments in which ``make test-environments`` runs tests, and keeps them for later.

Their Pythons come from conda-forge by micromamba, and their packages from PyPI by uv, which can
install for another system. Each imports this package from the clone that runs the tests.
"""

import fcntl
import hashlib
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from packaging.utils import canonicalize_name
from packaging.version import Version

from p2pfl_torrent.extras import EXTRAS, NEWEST_PYTHON

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
FOLDER = CACHE / "p2pfl-torrent" / "environments"  # not in the clone: Wine's has a link to /
BUILT_VARIABLE = "P2PFL_TEST_ENVIRONMENTS"  # the names of those that tests may use
STEP_SECONDS = 1800  # CI builds at the lowest priority
FOREIGN_PYTHON = "3.14"  # for Windows and ARM
RECIPE_PYTHON = "3.14"  # Keras needs h5py, and PyTorch Tabular pandas 2: no wheels for 3.15
TEST_TOOLS = ("hypothesis", "pytest", "pytest-timeout", "pytest-trio")
ARM_LIBRARIES = Path("/usr/aarch64-linux-gnu")
MINGW = "x86_64-w64-mingw32-gcc"
CONSTRAINTS = ROOT / "constraints.txt"
RECIPE_PACKAGES = HERE / "recipes.txt"
FRAMEWORK_PACKAGES = HERE / "frameworks.txt"
INPUTS = (
    Path(__file__),
    CONSTRAINTS,
    RECIPE_PACKAGES,
    FRAMEWORK_PACKAGES,
    ROOT / "pyproject.toml",
    ROOT / "scripts" / "build_hook.py",
    HERE / "wine" / "random_bytes.c",
    HERE / "wine" / "sitecustomize.py",
)
"""If one of these changes, the environments are built again."""


class BuildError(Exception):
    """An environment cannot be built on this machine; the text says why."""


@dataclass(frozen=True)
class Environment:
    """A Python with its packages.

    Attributes:
        python: the command that starts it.
        variables: to add to those of this process.
    """

    name: str
    python: tuple[str, ...]
    variables: Mapping[str, str] = field(default_factory=dict)

    def start(self, *arguments: object, cwd: Path = ROOT, **options) -> subprocess.Popen[str]:
        """Start this Python with pipes for its input and output, without which Wine's fails."""
        clone = f"Z:{ROOT}" if self.name == "windows" else str(ROOT)
        common = {"PYTHONPATH": clone, "PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1"}
        inherited = {k: v for k, v in os.environ.items() if k != "PYTHONDONTWRITEBYTECODE"}
        return subprocess.Popen(
            [*self.python, *map(str, arguments)],
            cwd=cwd,
            env={**inherited, **common, **self.variables},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
            **options,
        )


def pinned(path: Path) -> set[tuple[str, Version]]:
    """Return the packages and versions in a file of pins."""
    lines = path.read_text(encoding="utf-8").splitlines()
    pins = (line.split()[0].split("==") for line in lines if line and not line.startswith("#"))
    return {(canonicalize_name(name), Version(version)) for name, version in pins}


def environment(name: str) -> Environment:
    """Return an environment that ``build`` has made."""
    if name == "venv":
        return Environment(name, (sys.executable,))
    return _BUILDERS[name][1](FOLDER / name)


def build(name: str) -> None:
    """Build an environment, unless that was done before.

    Raises:
        BuildError: a tool is missing or fails, or the environment's Python does not start.
    """
    if name == "venv":
        return
    folder = FOLDER / name
    fingerprint = hashlib.sha256(b"".join(path.read_bytes() for path in INPUTS)).hexdigest()
    try:
        FOLDER.mkdir(parents=True, exist_ok=True)
        with (FOLDER / f"{name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            stamp = folder / "built-from"
            is_installed = shutil.which(environment(name).python[0]) is not None
            if not is_installed or not stamp.exists() or stamp.read_text() != fingerprint:
                shutil.rmtree(folder, ignore_errors=True)
                _BUILDERS[name][0](folder)
                _check_libraries(environment(name))
                stamp.write_text(fingerprint)
    except OSError as error:
        raise BuildError(str(error)) from error


def _check_libraries(built: Environment) -> None:
    """Raise BuildError unless the libraries work, whatever is wrong with this package."""
    program = "import numpy, pytest, trio; trio.run(trio.sleep, 0)"
    program += "" if built.name == "arm" else "; import torch; torch.ones(2).numpy()"
    _run(*built.python, "-c", program, variables=built.variables)


def _run(*command: object, variables: Mapping[str, str] | None = None) -> None:
    words = [str(word) for word in command]
    try:
        done = subprocess.run(
            words,
            cwd=ROOT,
            env={**os.environ, **(variables or {})},
            input=b"",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=STEP_SECONDS,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BuildError(str(error)) from error
    if done.returncode:
        last = " ".join(done.stdout.decode(errors="replace").split()[-60:])
        raise BuildError(f"`{' '.join(words[:4])} ...` failed: {last}")


def _need(packages: str, *programs: str) -> None:
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        raise BuildError("it is built only on Linux for x86-64")
    for program in programs:
        if shutil.which(program) is None:
            raise BuildError(f"{program} is missing: install {packages}")


def _conda(folder: Path, system: str, *packages: str) -> None:
    _need("micromamba", "micromamba")
    options = ("--yes", "--quiet", "--override-channels", "--channel", "conda-forge")
    _run("micromamba", "create", *options, "--platform", system, "--prefix", folder, *packages)


def _uv(*arguments: object) -> None:
    _run(sys.executable, "-m", "uv", "pip", "install", "--quiet", *arguments)


def _install_pinned(
    *arguments: object, extras: tuple[str, ...] = (), constraints: Path = CONSTRAINTS
) -> None:
    """Install this package, its dependencies and the test tools, at the versions of .venv."""
    _uv("--editable", f".[{','.join(extras)}]", *TEST_TOOLS, "-c", constraints, *arguments)


def _native(folder: Path) -> Environment:
    return Environment(folder.name, (str(folder / "bin" / "python"),))


def _build_python315(folder: Path) -> None:
    """The Python that most users have, with every extra that exists for it."""
    _conda(folder, "linux-64", "python=3.15")
    extras = tuple(extra for extra in EXTRAS if extra not in NEWEST_PYTHON)
    tools = ("build", "hatchling", "pip", "pyte")
    _install_pinned("--python", folder / "bin" / "python", *tools, extras=extras)


def _build_recipes(folder: Path) -> None:
    _build_with_pins(folder, RECIPE_PACKAGES, "accelerate")


def _build_frameworks(folder: Path) -> None:
    _build_with_pins(folder, FRAMEWORK_PACKAGES, "lightning", "torchvision")


def _build_with_pins(folder: Path, pins: Path, *packages: str) -> None:
    """Build an environment in which a file of pins takes precedence over constraints.txt."""
    _conda(folder, "linux-64", f"python={RECIPE_PYTHON}")
    replaced = {name for name, _ in pinned(pins)}
    lines = CONSTRAINTS.read_text(encoding="utf-8").splitlines()
    kept = folder / "constraints.txt"
    kept.write_text("\n".join(line for line in lines if line.partition("==")[0] not in replaced))
    _install_pinned("--python", folder / "bin" / "python", "-r", pins, *packages, constraints=kept)


def _windows(folder: Path) -> Environment:
    variables = {
        "WINEPREFIX": str(folder / "wine"),
        "WINEARCH": "win64",
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "ucrtbase=n,b",  # Wine's own C library lacks functions that numpy needs
        "KMP_AFFINITY": "disabled",  # torch's OpenMP would ask for the groups of processors
    }
    return Environment("windows", ("wine", str(folder / "python" / "python.exe")), variables)


def _build_windows(folder: Path) -> None:
    _need("Debian's wine, wine64 and gcc-mingw-w64-x86-64-win32", "wine", MINGW)
    _conda(folder / "python", "win-64", f"python={FOREIGN_PYTHON}")
    packages = folder / "python" / "Lib" / "site-packages"
    target = ("--python-platform", "windows", "--python-version", FOREIGN_PYTHON)
    _install_pinned("--target", packages, *target, extras=("demo", "tensorboard"))
    shutil.copy(HERE / "wine" / "sitecustomize.py", packages)
    tcp = r"HKLM\SYSTEM\CurrentControlSet\Services\Tcpip\Parameters"  # dnspython needs these keys
    for command in (
        ("winecfg", "-v", "win10"),
        ("reg", "add", rf"{tcp}\Interfaces", "/f"),
        ("reg", "add", tcp, "/v", "NameServer", "/d", "127.0.0.1", "/f"),
    ):
        _run("wine", *command, variables=_windows(folder).variables)
    library = folder / "wine" / "drive_c" / "windows" / "system32" / "bcryptprimitives.dll"
    _run(MINGW, "-shared", "-o", library, HERE / "wine" / "random_bytes.c", "-lbcrypt")


def _arm(folder: Path) -> Environment:
    python = folder / "bin" / f"python{FOREIGN_PYTHON}"
    cpu = ("-cpu", "max,sme=off")  # with QEMU 7's SME, NumPy multiplies matrices wrongly
    return Environment("arm", ("qemu-aarch64-static", *cpu, "-L", str(ARM_LIBRARIES), str(python)))


def _build_arm(folder: Path) -> None:
    """Without torch: only the core runs here."""
    packages = "Debian's qemu-user-static, libc6-arm64-cross and libstdc++6-arm64-cross"
    _need(packages, "qemu-aarch64-static")
    if not (ARM_LIBRARIES / "lib" / "libstdc++.so.6").exists():
        raise BuildError(f"{ARM_LIBRARIES} is incomplete: install {packages}")
    _conda(folder, "linux-aarch64", f"python={FOREIGN_PYTHON}")
    excluded = folder / "excluded.txt"
    excluded.write_text("torch\n")
    _install_pinned(
        *("--target", folder / "lib" / f"python{FOREIGN_PYTHON}" / "site-packages"),
        *("--python-platform", "aarch64-manylinux_2_28", "--python-version", FOREIGN_PYTHON),
        *("--excludes", excluded),
    )


def _netem(folder: Path) -> Environment:
    return Environment("netem", (sys.executable, "-m", "tests.environments.netem_kernel"))


def _build_netem(folder: Path) -> None:
    """It has the packages of .venv. Whether the kernel boots is seen when they are checked."""
    folder.mkdir()


_BUILDERS: dict[str, tuple[Callable[[Path], None], Callable[[Path], Environment]]] = {
    "python315": (_build_python315, _native),
    "recipes": (_build_recipes, _native),
    "frameworks": (_build_frameworks, _native),
    "windows": (_build_windows, _windows),
    "arm": (_build_arm, _arm),
    "netem": (_build_netem, _netem),
}
