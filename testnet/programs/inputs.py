"""Finds what peers need from this machine: the program, data, packages and downloaded models."""

import glob
import os
import pwd
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from importlib import metadata
from pathlib import Path

from p2pfl_torrent.extras import pip_command
from testnet.backends.containers import USER
from testnet.plans.plan import Plan
from testnet.programs.link_targets import link_targets
from testnet.programs.workload import DATA_VARIABLE, Workload
from testnet.testnet_errors import DescriptionError, Unavailable

DIGITS = "digits"  # the default recipe, which needs no files
IMAGE_FOLDERS = frozenset(
    "/ /bin /config /dev /etc /fleet /lib /opt /opt/p2pfl-torrent /opt/venv /proc /state /sys /tmp "
    "/usr /usr/bin /usr/lib /usr/local".split()
)
"""Folders that a container needs for itself, so that no mount may hide them."""


def with_mounts(plan: Plan, workload: Workload) -> Plan:
    """Return the plan with the paths that each container must see.

    Raises:
        DescriptionError: such a path would hide a folder of the image.
    """
    if plan.backend != "docker":
        return plan
    peers = (replace(peer, mounts=_mounts(workload, peer.number)) for peer in plan.peers)
    return replace(plan, peers=tuple(peers))


def container_user(plan: Plan) -> tuple[int, int]:
    """Return the user and group of containers: those who own the mounted files, to read them."""
    for path in plan.peers[0].mounts:
        if os.path.exists(path):
            return os.stat(path).st_uid, os.stat(path).st_gid
    return USER, USER


def container_groups(plan: Plan) -> list[str]:
    """Return the other groups of the containers' user, through which data is often shared."""
    if not plan.peers[0].mounts:
        return []
    if os.geteuid() != 0:
        return [str(group) for group in os.getgroups()]
    user, group = container_user(plan)
    try:
        return [str(each) for each in os.getgrouplist(pwd.getpwuid(user).pw_name, group)]
    except KeyError:  # the owner has no account here
        return []


def data_folder(workload: Workload, number: int) -> str:
    """Return a peer's data: as given, or else the folder in ``P2PFL_TORRENT_DATA``, or ""."""
    if not workload.program and workload.given_keys(number).get("task.recipe", DIGITS) == DIGITS:
        return workload.data(number) if os.path.exists(workload.data(number)) else ""
    usual = os.path.expanduser(os.environ.get(DATA_VARIABLE, ""))
    return workload.data(number) or (os.path.abspath(usual) if os.path.isdir(usual) else "")


def check_data(plan: Plan, workload: Workload) -> None:
    """Raise DescriptionError if a peer's data is missing."""
    for peer in plan.peers:
        if (folder := data_folder(workload, peer.number)) and not os.path.exists(folder):
            raise DescriptionError(
                f"{folder}, the data of {peer.name}, does not exist: create it, or give another "
                "--data or task.data_root."
            )


def check_installed(packages: Sequence[str]) -> None:
    """Raise Unavailable if this Python lacks a package. Versions are not compared."""
    for package in packages:
        try:
            metadata.distribution(re.split(r"[^\w.-]", package)[0])
        except metadata.PackageNotFoundError:
            raise Unavailable(
                f"The fleet needs {package}, and its peers use this Python: run "
                f"`{pip_command(repr(package))}`."
            ) from None


def advice(error: str, backend: str) -> str:
    """Return a sentence to append to a program's last line, if the fleet may be the cause."""
    if error.startswith("ModuleNotFoundError"):
        how = "Add its package with --package" if backend == "docker" else "Install its package"
        return f". {how}."
    if "Read-only file system" in error:
        return (
            ". In containers, your large files and absolute paths are read-only: write a new file."
        )
    if "Value too large for defined data type" in error:
        return ". Peers can change a large file only if it has your group: write a new file."
    if "Invalid cross-device link" in error:
        return ". On a testnet, some of your folders are separate drives: use shutil.move."
    if re.search(r"(No such file or directory|symbolic links): '\.\./", error):
        return ". If that path exists, pass it to the program as an argument, or with --data."
    if error.startswith("PermissionError") and backend == "netns" and os.geteuid() == 0:
        return ". Peers give up root's privileges: let them read it, or start without sudo."
    if "offline" in error.lower():
        return " Peers have no internet: download the model on this machine first."
    return ""


def advice_at_start(workload: Workload, number: int) -> str:
    """Return advice for a program that got YAML files, and failed before it joined."""
    files = _passed_files(workload, number) if workload.program else []
    options = " ".join(f"--config {os.path.relpath(each, workload.directory)}" for each in files)
    return options and f" (If the program takes no YAML file as an argument, write {options}.)"


def _passed_files(workload: Workload, number: int) -> list[str]:
    return [file.path for file in workload.files_of(number) if file.is_argument]


def program_command(workload: Workload, number: int) -> list[str]:
    """Return a peer's program and arguments. Paths that begin with ``../`` become absolute."""
    command = [workload.program, *_passed_files(workload, number)]
    for word in workload.arguments:
        option, value = _split_option(workload.expand(word, number))
        is_outside = _leads_outside(value)
        command.append(
            option + (os.path.normpath(Path(workload.directory, value)) if is_outside else value)
        )
    return command


def absolute_arguments(workload: Workload, number: int) -> Iterator[str]:
    """Yield the absolute paths in a peer's arguments at which it could overwrite something."""
    for word in program_command(workload, number)[1 + len(_passed_files(workload, number)) :]:
        for part in {_split_option(word)[1], *re.split(r"^-\w|[=,:\"'\[\]]", word)}:
            path = os.path.expanduser(part)
            if not os.path.isabs(path):
                continue
            found = [path, *glob.glob(f"{glob.escape(path)}[._-]*")]  # it may be a file's stem
            files = (each for each in found if os.path.isdir(each) or os.path.isfile(each))
            if any(os.access(each, os.W_OK) for each in files):
                yield path


def named_inputs(workload: Workload, number: int) -> Iterator[Path]:
    """Yield a peer's data, and the files and folders in its program's arguments.

    Folders above the working directory are left out: they hold much more than a study.
    """
    values = [_split_option(workload.expand(word, number))[1] for word in workload.arguments]
    listed = [part for value in values for part in value.split(",")]
    for value in filter(None, {data_folder(workload, number), *values, *listed}):
        path = Path(os.path.normpath(Path(workload.directory, os.path.expanduser(value))))
        if os.path.exists(path) and path not in Path(workload.directory).parents:
            yield path


def model_caches() -> dict[str, str]:
    """Return the folders with the user's downloads, by the variables that name them."""
    home = os.path.expanduser(f"~{os.environ.get('SUDO_USER', '')}")
    cache = os.environ.get("XDG_CACHE_HOME") or f"{home}/.cache"
    hf_home = os.environ.get("HF_HOME") or f"{cache}/huggingface"  # not all: it has the token
    usual = {
        "HF_HUB_CACHE": f"{hf_home}/hub",
        "HF_DATASETS_CACHE": f"{hf_home}/datasets",
        "TORCH_HOME": f"{cache}/torch",
    }
    folders = {name: os.environ.get(name) or folder for name, folder in usual.items()}
    return {name: os.path.abspath(each) for name, each in folders.items() if os.path.isdir(each)}


def reachable_folders(workload: Workload, peers: int) -> set[str]:
    """Return the user's folders to which the relative paths of a program can lead."""
    paths = {workload.directory, os.path.dirname(workload.program)}
    for number in range(1, peers + 1):
        paths.update(filter(None, [data_folder(workload, number)]))
        values = (_split_option(workload.expand(word, number))[1] for word in workload.arguments)
        paths.update(os.path.join(workload.directory, v) for v in values if _leads_outside(v))
    paths.update(link_targets(paths, hidden=True))
    real = (Path(os.path.realpath(path)) for path in paths)
    kept = (path for path in real if path != Path(os.devnull))
    return {str(next(filter(os.path.isdir, (path, *path.parents)))) for path in kept}


def outermost(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the paths that a mount may hide, without those that are inside others."""
    kept = dict.fromkeys(Path(path) for path in paths if path not in IMAGE_FOLDERS)
    return tuple(str(path) for path in kept if kept.keys().isdisjoint(path.parents))


def _leads_outside(path: str) -> bool:
    return os.path.normpath(path).split("/")[0] == ".."


def _mounts(workload: Workload, number: int) -> tuple[str, ...]:
    """Return the paths that a peer reads, without those that are inside others."""
    needed = [workload.directory, os.path.dirname(workload.program)] if workload.program else []
    needed += filter(None, [data_folder(workload, number)])
    for path in IMAGE_FOLDERS.intersection(needed):
        raise DescriptionError(
            f"Containers cannot mount {path}, since they have that folder themselves: move the "
            "program and its data into a folder of their own, and start there."
        )
    named = [os.path.normpath(path) for path in (*needed, *_named_paths(workload, number))]
    targets = link_targets(needed, hidden=False)
    named += [path for path in targets if os.path.isdir(path) or os.path.isfile(path)]
    return outermost([*named, *map(os.path.realpath, named)])


def _named_paths(workload: Workload, number: int) -> Iterator[str]:
    """Yield the paths in a program's arguments, and the caches."""
    if not workload.program:
        return
    words = [_split_option(word)[1] for word in program_command(workload, number)]
    for word in words:
        path = os.path.join(workload.directory, word)
        if (os.path.isabs(word) or os.path.islink(path)) and (
            os.path.isdir(path) or os.path.isfile(path)
        ):
            yield path
    yield from model_caches().values()


def _split_option(word: str) -> tuple[str, str]:
    """Split ``--data=x`` after the equals sign. Any other word is a value without an option."""
    found = re.fullmatch(r"([\w.-]+=)(.*)", word)
    return (found[1], found[2]) if found else ("", word)
