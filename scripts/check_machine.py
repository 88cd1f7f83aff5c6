"""Checks that this machine has what `make setup` needs, and says in one sentence what is missing.

Must run on any version of Python 3, so it uses no recent features.
"""

import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile


def has_fastecdsa_wheel() -> bool:
    """Whether pip finds a wheel of fastecdsa, which libp2p needs, for this version of Python."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps"]
        command += ["--only-binary=:all:", "-c", "constraints.txt", "-d", folder, "fastecdsa"]
        return subprocess.run(command, stderr=subprocess.DEVNULL).returncode == 0


def has_gmp() -> bool:
    """Whether there are a C compiler, gmp.h and libgmp, to build fastecdsa from source."""
    compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
    if compiler is None:
        return False
    with tempfile.TemporaryDirectory() as folder:
        source = os.path.join(folder, "gmp_probe.c")
        with open(source, "w") as file:
            file.write("#include <gmp.h>\nint main(void) { mpz_t n; mpz_init(n); return 0; }\n")
        command = [compiler, source, "-lgmp", "-o", os.path.join(folder, "probe")]
        return subprocess.run(command, stderr=subprocess.DEVNULL).returncode == 0


def has_python_headers() -> bool:
    """Whether Python.h is installed, which builds from source need."""
    return os.path.exists(os.path.join(sysconfig.get_paths()["include"], "Python.h"))


def what_is_missing() -> "str | None":
    """Return a sentence that says what to do, or None if nothing is missing."""
    version = "{}.{}".format(*sys.version_info[:2])
    if not (3, 10) <= sys.version_info[:2] <= (3, 13):
        return (
            f"p2pfl_torrent needs Python 3.10 to 3.13, but {sys.executable} is {version}: "
            "get one, for example with `uv python install 3.13`, and run make again. If it is not "
            "on the PATH, name it: `make setup PYTHON=/path/to/python`."
        )
    if importlib.util.find_spec("ensurepip") is None:
        return (
            "This Python cannot create virtual environments: install its venv module "
            "(on Debian: apt-get install python3-venv) and run make again."
        )
    can_build = has_gmp() and has_python_headers()
    if not can_build and not has_fastecdsa_wheel():
        return (
            "fastecdsa, which libp2p needs, must be built from source here. That needs a C "
            "compiler, libgmp and Python's headers: install them (on Debian: apt-get install gcc "
            "libgmp-dev python3-dev) and run make again."
        )
    return None


if __name__ == "__main__":
    sys.exit(what_is_missing())
