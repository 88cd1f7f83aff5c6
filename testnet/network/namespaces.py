"""Commands that create and enter the network namespaces of a run.

One process, the holder, has a network namespace for the switch, and a mount namespace with its own
``/run/netns``, which contains all other namespaces. Without root it also has a user namespace. When
it ends, all of them disappear.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

READY = "ready"
APPARMOR_SETTING = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")

# Replaces all of /run, since /run/netns may not exist, and iptables has its lock there.
HOLDS = f"mount -t tmpfs none /run && mkdir /run/netns && echo {READY} && exec sleep infinity"


def unshare_command() -> tuple[str, ...]:
    """Return the words that run a command in new network and mount namespaces."""
    user = () if os.geteuid() == 0 else ("--user", "--map-root-user")
    return ("unshare", *user, "--net", "--mount", "--propagation", "private")


def is_restricted_by_apparmor() -> bool:
    """Return whether AppArmor denies this user all privileges in a user namespace."""
    with suppress(OSError):
        return os.geteuid() != 0 and APPARMOR_SETTING.read_text().strip() == "1"
    return False


def describe_refusal() -> str:
    """Return what to tell a user who may not create network namespaces."""
    if not is_restricted_by_apparmor():
        return "This user may not create network namespaces."
    return (
        "This user may not create network namespaces, since AppArmor restricts user namespaces, "
        "as it does from Ubuntu 24.04 on. Run the testnet with sudo, or allow them for all users "
        f"with `sudo sysctl kernel.{APPARMOR_SETTING.name}=0`."
    )


def holder_command() -> tuple[str, ...]:
    """Return the holder's command. It prints ``READY`` when namespaces can be added."""
    return (*unshare_command(), "sh", "-c", HOLDS)


def enter_command(holder: int) -> tuple[str, ...]:
    """Return the start of an ``nsenter`` command. The options that name namespaces must follow."""
    user = () if os.geteuid() == 0 else ("--user", "--preserve-credentials")
    return ("nsenter", f"--target={holder}", *user)


def namespace_file(holder: int, name: str) -> str:
    """Return the file of one of the holder's network namespaces."""
    return f"/proc/{holder}/root/run/netns/{name}"


def setup_script(links: Sequence[str], shapes: Sequence[str] = (), *, ipv6: bool = False) -> str:
    """Return a shell script that sets up a network with one call of ``ip`` and one of ``tc``.

    Args:
        ipv6: if false, IPv6 is switched off, since its neighbour discovery would bypass the queue
            that delays packets.
    """
    setting = "/proc/sys/net/ipv6/conf/{}/disable_ipv6"
    both = " ".join(setting.format(name) for name in ("all", "default"))
    lines = [f"set -e\nfor file in {both}; do ! [ -e $file ] || echo {int(not ipv6)} >$file; done"]
    if ipv6:  # else routers forward nothing for two seconds, while they check their addresses
        lines.insert(0, "for file in /proc/sys/net/ipv6/conf/*/accept_dad; do echo 0 >$file; done")
    for tool, commands in (("ip", links), ("tc", shapes)):
        if commands:
            lines += [f"{tool} -batch - <<'END'", *commands, "END"]
    return "\n".join([*lines, ""])
