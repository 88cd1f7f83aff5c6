"""Writes the installed torch to standard output, as a tar file to unpack in a base image.

PyPI's torch for Linux needs 4 GB of CUDA, and a build from wheels would copy that four times.
testnet/Dockerfile finds this torch installed instead. It has only the libraries that torch loads
when it is imported, so it cannot use a GPU. ``--requirements`` prints what else it needs.
"""

import io
import re
import sys
import tarfile
from importlib import import_module, metadata
from pathlib import Path

FOLDER = "opt/torch"
PATH_FILE = "opt/venv/lib/python{}.{}/site-packages/torch.pth".format(*sys.version_info[:2])
FOR_GPUS = re.compile(r"cuda-|nvidia-|triton")
UNUSED = (f"{FOLDER}/torch/include", f"{FOLDER}/torch/test")


def requirements() -> list[str]:
    """Return the requirements of torch without those for GPUs."""
    return [each for each in metadata.requires("torch") or () if not FOR_GPUS.match(each)]


def loaded_cuda_libraries(packages: Path) -> list[Path]:
    """Import torch, and return the files of NVIDIA's packages that it has loaded."""
    import_module("torch")
    lines = Path("/proc/self/maps").read_text(encoding="utf-8").splitlines()
    mapped = {Path(line.split(maxsplit=5)[-1]) for line in lines}
    return sorted(path for path in mapped if path.is_relative_to(packages / "nvidia"))


def add_text(tar: tarfile.TarFile, name: str, lines: list[str]) -> None:
    """Add a file with these lines."""
    content = "".join(f"{line}\n" for line in lines).encode()
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    tar.addfile(entry, io.BytesIO(content))


def write_layer() -> None:
    """Write torch, its metadata, and the file that adds it to the image's virtual environment."""
    torch = metadata.distribution("torch")
    packages = Path(str(torch.locate_file(""))).resolve()
    paths = [packages / "torch", packages / "torchgen", packages / "functorch"]
    paths += loaded_cuda_libraries(packages)
    fields = ["Metadata-Version: 2.1", "Name: torch", f"Version: {torch.version}"]
    fields += [f"Requires-Dist: {each}" for each in requirements()]
    with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as tar:
        for path in paths:
            name = f"{FOLDER}/{path.relative_to(packages)}"
            tar.add(path, name, filter=lambda entry: None if entry.name in UNUSED else entry)
        add_text(tar, f"{FOLDER}/torch-{torch.version}.dist-info/METADATA", fields)
        add_text(tar, PATH_FILE, [f"/{FOLDER}"])


if __name__ == "__main__":
    if sys.argv[1:] == ["--requirements"]:
        print(*(each for each in requirements() if "extra ==" not in each), sep="\n")
    else:
        write_layer()
