"""Reads the lower bounds in pyproject.toml.

``python -m tests.environments.lower_bounds`` writes ``oldest.txt``: every library at its bound,
with versions of their own dependencies that go with these.
"""

import subprocess
import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[2]
OLDEST = Path(__file__).with_name("oldest.txt")
OLDEST_PYTHON = "3.10"
TOOL_EXTRAS = ("dev", "docs", "fuzz")
FROM_CONDA = ("torch", "torchvision")  # conda-forge has builds without CUDA's gigabytes
TEST_TOOLS = ("hypothesis", "pytest", "pytest-timeout", "pytest-trio")


def requirements(*, of_tools: bool) -> list[Requirement]:
    """Return what users install and build with, or else what only contributors install."""
    file = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    listed = [] if of_tools else file["project"]["dependencies"] + file["build-system"]["requires"]
    for extra, names in file["project"]["optional-dependencies"].items():
        listed += names if (extra in TOOL_EXTRAS) == of_tools else []
    return [Requirement(text) for text in listed]


def bounds(*, of_tools: bool = False) -> dict[str, Version]:
    """Return the lower bound of each package."""
    return {
        canonicalize_name(each.name): max(
            Version(limit.version) for limit in each.specifier if limit.operator == ">="
        )
        for each in requirements(of_tools=of_tools)
    }


def pinned(path: Path) -> set[tuple[str, Version]]:
    """Return the packages and versions in a file of pins."""
    lines = path.read_text(encoding="utf-8").splitlines()
    pins = (line.split()[0].split("==") for line in lines if line and not line.startswith("#"))
    return {(canonicalize_name(name), Version(version)) for name, version in pins}


def main() -> None:
    """Write ``oldest.txt``. If a bound conflicts with another, uv says with which."""
    tools = bounds(of_tools=True)
    wanted = bounds() | {name: tools[name] for name in (*TEST_TOOLS, "build", "pyte")}
    command = [sys.executable, "-m", "uv", "pip", "compile", "-", "--quiet", "--no-header"]
    command += ["--no-annotate", "--python-version", OLDEST_PYTHON]
    command += ["--excludes", str(OLDEST.with_name("installed-otherwise.txt"))]
    command += ["--override", str(ROOT / "scripts" / "overrides.txt"), "--only-binary=fastecdsa"]
    text = "".join(f"{name}=={version}\n" for name, version in wanted.items())
    done = subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True)
    header = "# Written by `python -m tests.environments.lower_bounds`.\n"
    OLDEST.write_text(header + done.stdout, encoding="utf-8")


if __name__ == "__main__":
    main()
