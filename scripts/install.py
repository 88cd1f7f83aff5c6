"""Installs packages into this Python's environment, at the versions in constraints.txt.

Takes the arguments of ``pip install``. pip must build fastecdsa, which libp2p pins. Where it
cannot, uv installs the packages, since only uv can take a version of fastecdsa that has a wheel.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CONSTRAINTS = ("-c", str(ROOT / "constraints.txt"))
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
PROBE = "#include <Python.h>\n#include <gmp.h>\nint main(void) { mpz_t n; mpz_init(n); }\n"


def can_build_fastecdsa() -> bool:
    """Whether there are a C compiler, libgmp and Python's headers."""
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    if shutil.which(compiler.split()[0]) is None:
        return False
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "probe.c").write_text(PROBE, encoding="ascii")
        headers = sysconfig.get_paths()["include"]
        command = [*compiler.split(), "-I", headers, "probe.c", "-lgmp"]
        return subprocess.run(command, cwd=folder, capture_output=True).returncode == 0


def uv_variables() -> dict[str, str]:
    """Return variables with which uv uses pip's index and this system's certificates."""
    variables = {"UV_SYSTEM_CERTS": "1"}
    configured = subprocess.run([*PIP, "config", "list"], capture_output=True, text=True).stdout
    settings = dict(line.partition("=")[::2] for line in configured.splitlines())
    for section in ("global", "install", ":env:"):  # the last one counts
        if index := settings.get(f"{section}.index-url"):
            variables["UV_DEFAULT_INDEX"] = index.strip("'")
    return {**variables, **os.environ}


def install(arguments: list[str]) -> int:
    """Install with pip if it can, and otherwise with uv. Returns the exit code."""
    if can_build_fastecdsa():
        return subprocess.run([*PIP, "install", *CONSTRAINTS, *arguments]).returncode
    if code := subprocess.run([*PIP, "install", "--quiet", *CONSTRAINTS, "uv"]).returncode:
        return code
    command = [sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable]
    command += ["--override", str(ROOT / "scripts" / "overrides.txt"), "--only-binary=fastecdsa"]
    return subprocess.run([*command, *CONSTRAINTS, *arguments], env=uv_variables()).returncode


if __name__ == "__main__":
    sys.exit(install(sys.argv[1:]))
