"""Installs packages into this Python's environment, at the versions in constraints.txt.

Takes the arguments of ``pip install``, but uses uv. libp2p requires packages that have no wheels
for Python 3.14 or 3.15, and only uv can override such requirements (overrides.txt).
"""

import ast
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CONSTRAINTS = ("-c", str(ROOT / "constraints.txt"))
OVERRIDES = ("--override", str(ROOT / "scripts" / "overrides.txt"))
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")


def pip_settings() -> dict[str, str]:
    """Return the options of ``pip install`` that pip's files and variables set."""
    command, variables = [*PIP, "config", "list"], {**os.environ, "PIP_QUIET": "0"}
    configured = subprocess.run(command, env=variables, capture_output=True, text=True).stdout
    return {
        key.removeprefix(section): ast.literal_eval(value).strip()
        for section in ("global.", "install.", ":env:.")  # the last one counts
        for key, _, value in (line.partition("=") for line in configured.splitlines())
        if key.startswith(section)
    }


def uv_variables(settings: dict[str, str]) -> dict[str, str]:
    """Return the environment in which uv follows pip's settings, unless it has its own."""
    links = map(os.path.expanduser, settings.get("find-links", "").split())
    usable = [link for link in links if "://" in link or os.path.exists(link)]  # pip skips others
    translated = {
        "UV_SYSTEM_CERTS": "1",
        "UV_DEFAULT_INDEX": settings.get("index-url"),
        "UV_INDEX": " ".join(settings.get("extra-index-url", "").split()),
        "UV_FIND_LINKS": ",".join(usable),
        "UV_INSECURE_HOST": " ".join(settings.get("trusted-host", "").split()),
        "SSL_CERT_FILE": os.path.expanduser(settings.get("cert", "")),
        "SSL_CLIENT_CERT": os.path.expanduser(settings.get("client-cert", "")),
        "HTTP_PROXY": settings.get("proxy"),
        "HTTPS_PROXY": settings.get("proxy"),
    }
    if translated["UV_INDEX"]:  # as pip does, look for a pinned version in every index
        translated["UV_INDEX_STRATEGY"] = "unsafe-best-match"
    own = {name: value for name, value in os.environ.items() if name.startswith("UV_")}
    return {**os.environ, **{name: value for name, value in translated.items() if value}, **own}


def install(arguments: list[str]) -> int:
    """Install uv, and then the packages. Returns the exit code."""
    if code := subprocess.run([*PIP, "install", "--quiet", *CONSTRAINTS, "uv"]).returncode:
        return code
    command = [sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable]
    settings = pip_settings()
    if settings.get("no-index", "").lower() in ("1", "true", "yes", "on"):
        command.append("--no-index")
    command += [*CONSTRAINTS, *OVERRIDES, *arguments]
    variables = uv_variables(settings)
    while code := subprocess.run(command, env=variables).returncode:
        if not skip_unreachable_index(command, variables):
            break
    return code


def skip_unreachable_index(command: list[str], variables: dict[str, str]) -> bool:
    """Remove an index on which uv fails from its variables. Returns whether there was one."""
    extras = variables.get("UV_INDEX", "").split()
    if not extras:
        return False
    trial = command if "--dry-run" in command else [*command, "--dry-run"]
    plain = {**variables, "UV_NO_WRAP": "1", "NO_COLOR": "1"}
    errors = subprocess.run(trial, env=plain, capture_output=True).stderr.decode(errors="replace")
    failed = " ".join(line for line in errors.splitlines() if "Failed to fetch" in line)
    for index in [*extras, *variables.get("UV_DEFAULT_INDEX", "").split()]:
        place = index.rpartition("://")[2].rpartition("@")[2].rstrip("/")  # without a password
        if f"{place}/" in failed:
            print(f"The index at {place} cannot be reached. Skipping it, as pip does.", flush=True)
            if index in extras:
                extras.remove(index)
            else:
                variables["UV_DEFAULT_INDEX"] = extras.pop()
            variables["UV_INDEX"] = " ".join(extras)
            return True
    return False


if __name__ == "__main__":
    sys.exit(install(sys.argv[1:]))
