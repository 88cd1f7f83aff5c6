"""``python -m tests.environments.netem_kernel ARGS`` runs Python as root on a kernel with netem.

That is the machine's own kernel if it has netem, and otherwise User-Mode Linux, which sees the
machine's files but cannot change them. Either way, Python has a network of its own.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from testnet.machine import TRY_NETEM
from testnet.network.command import add_system_tools
from testnet.network.namespaces import unshare_command

SECONDS = 1800
MODULES = "/usr/lib/uml/modules"
INIT = """\
#!/bin/sh
{exports}
export HOME=/run TMPDIR=/run
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 none /sys/fs/cgroup
mount -t tmpfs none /run
mkdir /dev/shm
mount -t tmpfs none /dev/shm
ln -s /proc/self/fd /dev/fd
mount -t hostfs -o {folder} none {folder}
echo {folder}/modprobe >/proc/sys/kernel/modprobe
ip link set lo up
{folder}/modprobe ifb numifbs=0
cd {directory}
{command} </dev/null >{folder}/output 2>&1
echo $? >{folder}/code
sync
echo o >/proc/sysrq-trigger
sleep 60
"""


def has_netem() -> bool:
    """Return whether this machine's own kernel has netem for this user."""
    trial = [*unshare_command(), "sh", "-c", TRY_NETEM]
    return subprocess.run(trial, capture_output=True, check=False).returncode == 0


def run_in_user_mode(command: Sequence[str], folder: Path) -> int:
    """Boot User-Mode Linux for one command, print its output, and return its exit code."""
    (folder / "lib").mkdir()
    (folder / "lib/modules").symlink_to(MODULES)
    variables = (item for item in os.environ.items() if item[0].isidentifier())
    scripts = {
        "modprobe": f'#!/bin/sh\nexec {shutil.which("modprobe")} -d {folder} "$@"\n',
        "init": INIT.format(
            exports="\n".join(f"export {name}={shlex.quote(value)}" for name, value in variables),
            folder=folder,
            directory=shlex.quote(os.getcwd()),
            command=shlex.join(command),
        ),
    }
    for name, text in scripts.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o700)
    options = (
        f"mem=3G rootfstype=hostfs rootflags=/ ro con=null init={folder}/init uml_dir={folder}"
    )
    with subprocess.Popen(
        ["linux.uml", "root=/dev/root", *options.split()],
        env={**os.environ, "TMPDIR": "/dev/shm"},  # where it keeps its memory
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,  # at its end, it signals its whole process group
    ) as kernel:
        try:
            messages, _ = kernel.communicate(timeout=SECONDS)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(kernel.pid, signal.SIGKILL)
            with suppress(FileNotFoundError):
                print((folder / "output").read_text(errors="replace"), end="")
    if not (folder / "code").exists():
        sys.exit(f"User-Mode Linux has ended early: {messages.decode(errors='replace')[-2000:]}")
    return int((folder / "code").read_text())


def main() -> int:
    add_system_tools()
    command = [sys.executable, *sys.argv[1:]]
    if has_netem():
        script = 'ip link set lo up && exec "$@"'
        return subprocess.call([*unshare_command(), "sh", "-c", script, "sh", *command])
    if not (shutil.which("linux.uml") and shutil.which("modprobe")):
        sys.exit("This kernel has no netem: install Debian's user-mode-linux and kmod.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as folder:
        return run_in_user_mode(command, Path(folder))


if __name__ == "__main__":
    sys.exit(main())
