"""Builds the environments in which ``make test-environments`` runs tests, and keeps them for later.

Their Pythons come from conda-forge by micromamba, and their packages from PyPI by uv. None has this
package installed: each imports it from the clone.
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

from tests.environments.lower_bounds import OLDEST, OLDEST_PYTHON, ROOT, TEST_TOOLS, bounds, pinned

HERE = Path(__file__).parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
FOLDER = CACHE / "p2pfl-torrent" / "environments"  # not in the clone: Wine's has a link to /
BUILT_VARIABLE = "P2PFL_TEST_ENVIRONMENTS"  # the names of those that tests may use
STEP_SECONDS = 1800  # CI builds at the lowest priority
FOREIGN_PYTHON = "3.12"  # for Windows and ARM
ARM_LIBRARIES = Path("/usr/aarch64-linux-gnu")
MINGW = "x86_64-w64-mingw32-gcc"
CONSTRAINTS = ROOT / "constraints.txt"
RECIPE_PACKAGES = HERE / "recipes.txt"
FRAMEWORK_PACKAGES = HERE / "frameworks.txt"
INPUTS = (
    Path(__file__),
    OLDEST,
    CONSTRAINTS,
    RECIPE_PACKAGES,
    FRAMEWORK_PACKAGES,
    ROOT / "pyproject.toml",
    ROOT / "scripts" / "overrides.txt",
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


def environment(name: str) -> Environment:
    """Return an environment that ``build`` has made."""
    if name == "newest":
        return Environment(name, (sys.executable,))
    return _BUILDERS[name][1](FOLDER / name)


def build(name: str) -> None:
    """Build an environment, unless that was done before.

    Raises:
        BuildError: a tool is missing or fails, or the environment's Python does not start.
    """
    if name == "newest":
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
    # From Python 3.14 on, libp2p can only be imported through this package.
    program += "" if built.name in ("arm", "conda") else "; import libp2p"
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
    *arguments: object, extras: tuple[str, ...] = ("zstd",), constraints: Path = CONSTRAINTS
) -> None:
    """Install this package's dependencies and the test tools, at the versions of .venv."""
    wanted = ("-r", "pyproject.toml", *(f"--extra={extra}" for extra in extras), *TEST_TOOLS)
    no_compiler = ("--override", ROOT / "scripts" / "overrides.txt", "--only-binary=fastecdsa")
    _uv(*wanted, "-c", constraints, *no_compiler, *arguments)


def _native(folder: Path) -> Environment:
    return Environment(folder.name, (str(folder / "bin" / "python"),))


def _build_oldest(folder: Path) -> None:
    oldest = bounds()
    torch = f"pytorch=={oldest['torch']}=cpu_generic*"
    vision = f"torchvision=={oldest['torchvision']}=cpu*"
    _conda(folder, "linux-64", f"python={OLDEST_PYTHON}", torch, vision, "numpy<2")
    _uv("--python", folder / "bin" / "python", "--no-deps", "-r", OLDEST)


def _build_conda(folder: Path) -> None:
    """The newest supported Python. conda-forge has no torch for it, so that comes with CUDA."""
    _conda(folder, "linux-64", "python=3.15")
    _install_pinned("--python", folder / "bin" / "python")


def _build_recipes(folder: Path) -> None:
    """The packages of examples/recipes, with a torch that is newer than the pinned one."""
    _conda(folder, "linux-64", "python=3.13", "pytorch=2.14=cpu*", "numpy=2.5")
    _install_beside_conda(folder, RECIPE_PACKAGES, "accelerate")


def _build_frameworks(folder: Path) -> None:
    """The packages of the recipes for ``agree``, with a torch for which there is a torchvision."""
    _conda(folder, "linux-64", "python=3.13", "pytorch=2.10=cpu*", "torchvision=0.25=cpu*")
    _install_beside_conda(folder, FRAMEWORK_PACKAGES, "lightning")


def _install_beside_conda(folder: Path, pins: Path, *packages: str) -> None:
    replaced = {name for name, _ in pinned(pins)}
    lines = CONSTRAINTS.read_text(encoding="utf-8").splitlines()
    kept = folder / "constraints.txt"
    kept.write_text("\n".join(line for line in lines if line.partition("==")[0] not in replaced))
    _install_pinned(*_beside_conda(folder), "-r", pins, *packages, constraints=kept)


def _beside_conda(folder: Path) -> tuple[object, ...]:
    """Return the arguments with which uv keeps the NumPy and torch of a conda environment."""
    kept = folder / "from-conda.txt"
    kept.write_text("numpy\ntorch\n")
    return "--python", folder / "bin" / "python", "--excludes", kept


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
    _install_pinned("--target", packages, *target, extras=("demo", "tensorboard", "zstd"))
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
    return Environment("arm", ("qemu-aarch64-static", "-L", str(ARM_LIBRARIES), str(python)))


def _build_arm(folder: Path) -> None:
    """Without torch: only the core runs here."""
    packages = "Debian's qemu-user-static, libc6-arm64-cross and libstdc++6-arm64-cross"
    _need(packages, "qemu-aarch64-static")
    if not (ARM_LIBRARIES / "lib" / "libstdc++.so.6").exists():
        raise BuildError(f"{ARM_LIBRARIES} is incomplete: install {packages}")
    _conda(folder, "linux-aarch64", f"python={FOREIGN_PYTHON}")
    _install_pinned(
        *("--target", folder / "lib" / f"python{FOREIGN_PYTHON}" / "site-packages"),
        *("--python-platform", "aarch64-manylinux_2_28", "--python-version", FOREIGN_PYTHON),
        *("--excludes", HERE / "installed-otherwise.txt"),
    )


def _netem(folder: Path) -> Environment:
    return Environment("netem", (sys.executable, "-m", "tests.environments.netem_kernel"))


def _build_netem(folder: Path) -> None:
    """It has the packages of .venv. Whether the kernel boots is seen when they are checked."""
    folder.mkdir()


_BUILDERS: dict[str, tuple[Callable[[Path], None], Callable[[Path], Environment]]] = {
    "oldest": (_build_oldest, _native),
    "conda": (_build_conda, _native),
    "recipes": (_build_recipes, _native),
    "frameworks": (_build_frameworks, _native),
    "windows": (_build_windows, _windows),
    "arm": (_build_arm, _arm),
    "netem": (_build_netem, _netem),
}
