"""Builds and finds the image for peers in containers.

An image has a label with a hash of all files in it, so that any change of the package needs a new
image. If only the package has changed, the engine takes the other layers from its cache, and the
build takes seconds. A user's packages go into a second image on top of that one.
"""

import hashlib
import io
import re
import shlex
import sys
import tarfile
import tempfile
from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib import import_module, metadata
from pathlib import Path
from typing import IO, Any

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

import testnet
from p2pfl_torrent.overlay import bundled_libp2p
from p2pfl_torrent.version import COMMIT_FILE, current_commit, current_version
from testnet.engine import connect, engine_errors
from testnet.testnet_errors import BackendError, Unavailable

NAME = "p2pfl-torrent"
SOURCES_LABEL = "org.p2pfl.testnet.sources"
DISTRIBUTION = "p2pfl-torrent"
PACKAGES = ("p2pfl_torrent", bundled_libp2p.PACKAGE, "testnet")  # all that its wheel has
EXTRAS = ("demo",)  # scikit-learn, for the digits
CUDA_INDEX = "https://pypi.org/simple"  # its torch for Linux has CUDA
CUDA_ARGUMENTS = {"TORCH_INDEX": CUDA_INDEX, "CUDA": "yes"}  # of the Dockerfiles
WARNING = "Warning: this image"  # begins a line of the Dockerfile's that must stay visible
DOCKERFILE = Path(__file__).with_name("Dockerfile")
PACKAGES_DOCKERFILE = Path(__file__).with_name("packages.Dockerfile")
STEP = re.compile(r"Step (\d+)/(\d+) : (.*)")
BUILT = re.compile(r"Successfully built ([0-9a-f]+)")


@dataclass(frozen=True, slots=True)
class Recipe:
    """What an image is made of.

    Attributes:
        base: image with Python 3.14 or 3.15; "" for the Dockerfile's default.
        wheelhouse: folder of wheels to install from, instead of a package index.
        cuda: install torch with CUDA, and the C compiler that it needs.
        packages: what to add to the base, which must then be an image of this package.
    """

    base: str = ""
    wheelhouse: Path | None = None
    cuda: bool = False
    packages: tuple[str, ...] = ()

    @property
    def tag(self) -> str:
        """Return the image's name. An older image of the same version loses it."""
        version = current_version().replace("+", "-")  # a tag cannot contain +
        return f"{NAME}:{version}{'-cuda' if self.cuda else ''}{_suffix(self.packages)}"

    @property
    def command(self) -> str:
        """Return the command that builds such an image."""
        added = "".join(f" --package {shlex.quote(package)}" for package in self.packages)
        return f"python -m testnet image build{' --cuda' if self.cuda else ''}{added}"


def find(client: Any, *, cuda: bool = False, packages: Sequence[str] = ()) -> str | None:
    """Return the id of the image that has exactly this package's files, or None."""
    label = f"{SOURCES_LABEL}={fingerprint(cuda=cuda)}{_suffix(packages)}"
    with engine_errors("The engine does not list its images"):
        images = client.images.list(filters={"label": label})
    return str(images[0].id) if images else None


def ensure(
    console: Console, *, yes: bool, cuda: bool = False, packages: tuple[str, ...] = ()
) -> str:
    """Return the id of this package's image. If there is none, build it if the user agrees.

    Raises:
        Unavailable: there is no engine, or the user did not agree.
        BackendError: the build failed.
    """
    client = connect()
    try:
        found = find(client, cuda=cuda, packages=packages)
        recipe = Recipe(cuda=cuda, packages=packages)
        return found or _build_if_wanted(client, recipe, console, yes=yes)
    finally:
        client.close()


def build(client: Any, recipe: Recipe, console: Console) -> str:
    """Build the image, show the progress, and return its id. Unchanged layers are not built again.

    Raises:
        BackendError: a step failed; the message ends with its last output.
    """
    if recipe.packages:
        plain = replace(recipe, packages=())
        base = find(client, cuda=recipe.cuda) or build(client, plain, console)
        recipe = replace(recipe, base=base)
    columns = TextColumn("{task.description}"), BarColumn(), TextColumn("{task.fields[line]}")
    with Progress(*columns, TimeElapsedColumn(), console=console, transient=True) as progress:
        task = progress.add_task("image", total=None, line="sending the package")
        for line in build_output(client, recipe):
            if (done := BUILT.match(line)) is not None:
                with engine_errors("The engine does not know what it built"):
                    return str(client.images.get(done[1]).id)
            if line.startswith(WARNING):
                console.print(line, markup=False, highlight=False, soft_wrap=True)
            if (step := STEP.match(line)) is None:
                progress.update(task, line=escape(line[:60]))
                continue
            number, total = int(step[1]), int(step[2])
            progress.update(
                task, completed=number - 1, total=total, description=f"step {number}/{total}"
            )
            console.print(line, markup=False, highlight=False, soft_wrap=True)
    raise BackendError("The engine did not report which image it built: build it again.")


def build_output(client: Any, recipe: Recipe) -> Generator[str]:
    """Build the image and yield the engine's output. Closing the iterator cancels the build."""
    last = ""
    with tempfile.TemporaryFile() as file:
        write_context(
            file, wheelhouse=recipe.wheelhouse, cuda=recipe.cuda, packages=recipe.packages
        )
        file.seek(0)
        with engine_errors("The image cannot be built"):
            for event in client.api.build(
                fileobj=file,
                custom_context=True,
                tag=recipe.tag,
                buildargs={"BASE_IMAGE": recipe.base} if recipe.base else {},
                rm=True,
                forcerm=True,
                decode=True,
            ):
                if "error" in event:
                    raise BackendError(f"The image cannot be built: {event['error']} {last}")
                for line in _lines(event):
                    last = last if line.startswith(("--->", "Removing intermediate")) else line
                    yield line


def fingerprint(*, cuda: bool = False) -> str:
    """Return a hash of everything in the image except the base and the wheels."""
    digest = hashlib.sha256(b"cuda" if cuda else b"cpu")
    for name, content in sorted(_texts().items()):
        digest.update(f"{name}\0{len(content)}\0".encode())
        digest.update(content)
    return digest.hexdigest()[:32]


def write_context(
    file: IO[bytes],
    *,
    wheelhouse: Path | None = None,
    cuda: bool = False,
    packages: Sequence[str] = (),
) -> None:
    """Write the input of `docker build -`: a tar file of the Dockerfile and all that it copies."""
    label = f"\nLABEL {SOURCES_LABEL}={fingerprint(cuda=cuda)}{_suffix(packages)}\n".encode()
    texts = _package_texts(packages) if packages else _texts()
    with tarfile.open(fileobj=file, mode="w|") as tar:
        _add_folder(tar, "wheelhouse")
        if wheelhouse is not None:
            for wheel in sorted(wheelhouse.glob("*.whl")):
                tar.add(wheel, f"wheelhouse/{wheel.name}", filter=_anonymous)
        for name, content in sorted(texts.items()):
            if name == "Dockerfile":
                content = (_for_cuda(content) if cuda else content) + label
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(_anonymous(entry), io.BytesIO(content))


def _for_cuda(dockerfile: bytes) -> bytes:
    """Return a Dockerfile with the defaults for CUDA, so that a build by hand gets them too."""
    text = dockerfile.decode()
    for name, value in CUDA_ARGUMENTS.items():
        text = re.sub(rf"(?m)^ARG {name}=.*", f"ARG {name}={value}", text)
    return text.encode()


def _texts() -> Mapping[str, bytes]:
    """Return the files for the build by name, without wheels."""
    files = {
        "Dockerfile": DOCKERFILE.read_bytes(),
        "requirements.txt": _requirements(),
        "constraints.txt": _constraints(),
    }
    for package in PACKAGES:
        root = Path(next(iter(import_module(package).__path__)))
        for path in root.rglob("*"):
            if path.is_file() and "__pycache__" not in path.parts and path.suffix != ".md":
                files[f"packages/{root.name}/{path.relative_to(root)}"] = path.read_bytes()
    files[f"packages/p2pfl_torrent/{COMMIT_FILE}"] = current_commit().encode()
    return files


def _suffix(packages: Sequence[str]) -> str:
    """Return the end of the name and label of an image with added packages."""
    return f"-{hashlib.sha256(' '.join(packages).encode()).hexdigest()[:8]}" if packages else ""


def _package_texts(packages: Sequence[str]) -> Mapping[str, bytes]:
    listed = "".join(f"{package}\n" for package in packages)
    return {"Dockerfile": PACKAGES_DOCKERFILE.read_bytes(), "packages.txt": listed.encode()}


def _requirements() -> bytes:
    """Return the requirements of this package, and of the extras that the image has."""
    lines = []
    for requirement in metadata.requires(DISTRIBUTION) or ():
        wanted, _, marker = requirement.partition(";")
        extra = re.search(r"extra\s*==\s*['\"]([\w-]+)['\"]", marker)
        if extra is None:
            lines.append(requirement)  # keep markers, since the image may have another Python
        elif extra[1] in EXTRAS:
            lines.append(wanted.strip())
    return "".join(f"{line}\n" for line in lines).encode()


def _name(requirement: str) -> str:
    return re.split(r"[^\w.-]", requirement)[0]


def _constraints() -> bytes:
    """Return the tested versions; without a source tree, those installed here."""
    file = Path(next(iter(testnet.__path__))).parent / "constraints.txt"
    if (file.parent / "pyproject.toml").exists() and file.exists():
        return file.read_bytes()
    lines = []
    for name in sorted(map(_name, _requirements().decode().splitlines())):
        try:
            lines.append(f"{name}=={metadata.version(name).partition('+')[0]}\n")
        except metadata.PackageNotFoundError:  # only other versions of Python need it
            continue
    return "".join(lines).encode()


def _add_folder(tar: tarfile.TarFile, name: str) -> None:
    entry = tarfile.TarInfo(name)
    entry.type = tarfile.DIRTYPE
    tar.addfile(_anonymous(entry))


def _anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    """Remove owner and time, so that the same content makes the same layer for every user."""
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    entry.mtime = 0
    entry.mode = 0o755 if entry.isdir() else 0o644
    return entry


def _lines(event: Mapping[str, Any]) -> Iterator[str]:
    if "status" in event:  # progress of downloading the base image
        progress = event.get("progress", "")
        yield f"{event['status']} {event.get('id', '')} {progress}".strip()
    for line in re.sub(r"\x1b\[\d*m", "", str(event.get("stream", ""))).splitlines():
        if line.strip():
            yield line.strip()


def _build_if_wanted(client: Any, recipe: Recipe, console: Console, *, yes: bool) -> str:
    if not yes:
        added = f" with {escape(', '.join(recipe.packages))}" if recipe.packages else ""
        question = f"There is no image of this version of {NAME}{added}. Build {recipe.tag} now"
        if not confirm(console, f"{question} (about a gigabyte, some minutes)?"):
            raise Unavailable(
                f"A fleet in containers needs its image: build it with `{recipe.command}`."
            )
    return build(client, recipe, console)


def confirm(console: Console, question: str) -> bool:
    """Ask a yes-or-no question. Without a terminal the answer is no."""
    if not sys.stdin.isatty():
        return False
    try:
        answer = console.input(f"{question} [dim]\\[y/N][/dim] ")
    except EOFError:
        return False
    return answer.strip().lower() in ("y", "yes")
