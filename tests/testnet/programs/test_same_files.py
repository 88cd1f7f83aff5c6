"""A copy on a testnet finds a generated tree as the program alone does, and harms none of it."""

import json
import os
import random
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl_torrent.runlog.fleet_files import RUNS_VARIABLE
from testnet.entry import main
from testnet.machine import why_no_namespaces
from testnet.programs import layout, link_targets, overlays, work_directory
from testnet.runs import run_directory
from tests.testnet.programs.file_program import look
from tests.testnet.programs.test_work_directory import write

ROOM = 2000
needs_overlays = pytest.mark.skipif(bool(why_no_namespaces()), reason="needs namespaces")


def grow(folder, generator, depth=2):
    """Fill a folder with files that fit into ``ROOM`` or do not, with folders, and with links."""
    folder.mkdir(parents=True, exist_ok=True)
    for number in range(generator.randint(1, 4)):
        size = generator.choice([0, 1, 10, ROOM])
        write(folder / f"{generator.choice(['', '.', 'é '])}{number}.png", text=f"{number}" * size)
    (folder / "empty").mkdir()
    (folder / "latest").symlink_to(min(folder.glob("*.png")).name)
    (folder / "dangling").symlink_to("nothing")
    for number in range(generator.randint(1, 3) if depth else 0):
        grow(folder / f"folder-{number}", generator, depth - 1)


def plant(project, seed, crowd):
    generator = random.Random(seed)
    for name in (".", "../far", "../site", "../relative", "../absolute"):
        grow(project / name, generator)
    write("small/file", "../beside/folder-0/0.png", "../beside/0.png", "../far/single.png")
    write("database", text="x" * (ROOM + 1))
    write(*(f"../site/crowded/{number}.jpg" for number in range(crowd)), text="")
    Path("linked").symlink_to("../far")
    Path("inner").symlink_to(project / "folder-0")
    Path("../site/outer.png").symlink_to(project.with_name("far") / "single.png")


def originals(project):
    folders = (path for path in project.parent.iterdir() if path.name != "runs")
    paths = (path for folder in folders for path in folder.rglob("*") if not path.is_symlink())
    return {path: path.is_file() and (path.read_bytes(), path.stat().st_mtime_ns) for path in paths}


@pytest.mark.parametrize("seed", range(6))
def test_the_tree_looks_the_same_on_both_sides_of_each_limit(project, monkeypatch, seed):
    monkeypatch.setattr(layout, "MAX_ENTRIES", [0, 30, 2000][seed % 3])
    monkeypatch.setattr(layout, "MAX_BEHIND_LINK", [3, 2000][seed % 2])
    plant(project, seed, crowd=0)
    alone = look("."), look("linked")
    work = project.with_name("peer") / "work"
    work_directory.fill(work, layout.Source(str(project), room=ROOM))
    monkeypatch.chdir(work)
    assert (look("."), look("linked")) == alone
    work_directory.keep_only_results(work)
    assert list(work.parent.rglob("*")) == [work]


def run_copy(*arguments):
    """Run ``mine.py`` as the only peer, and return that peer's folder."""
    alone = "--peers 1 --set bittorrent.enable=false".split()
    main(["up", "two.toml", "mine.py", *alone, *arguments])
    return run_directory.find("two").node_folder("peer-1")


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "backend", "has_overlays", "is_crowded"),
    [
        (1, "process", False, True),
        pytest.param(2, "process", True, True, marks=needs_overlays),
        pytest.param(3, "netns", True, False, marks=needs_overlays),
    ],
)
def test_a_copy_sees_all_files_and_changes_only_those_that_were_named(
    project, monkeypatch, capsys, seed, backend, has_overlays, is_crowded
):
    monkeypatch.setattr(layout, "COPIED_BYTES", ROOM)
    monkeypatch.setenv("FOLDERS", "data linked . ../beside" if has_overlays else "data linked .")
    if not has_overlays:
        monkeypatch.setattr(overlays, "MODULE", "absent_module")
    elif is_crowded:
        monkeypatch.setattr(link_targets, "MAX_TARGETS", 1)
    plant(project, seed, crowd=layout.MAX_ENTRIES + 1 if is_crowded else 3)
    shutil.copy(Path(__file__).with_name("file_program.py"), "mine.py")
    os.rename("../site", "data")
    alone = json.loads(subprocess.check_output([sys.executable, "mine.py", str(seed)]))
    os.rename("data", "../site")
    before = originals(project)
    absolute = project.with_name("absolute")

    arguments = str(seed), "../relative", str(absolute)
    peer = run_copy("--backend", backend, "--data", "../site", "--", *arguments)

    seen, *rest = (peer / "log").read_text().splitlines()
    assert json.loads(seen) == alone
    assert rest == [str(has_overlays)]  # whether __file__ leads to what it has written
    warned = capsys.readouterr().out.partition("building")[0]
    lists = re.findall(r"(?:not protected|too large to copy): (.*?)\. If", warned)
    named = [
        Path(re.sub("^data(?=/|$)", "../site", n)).resolve() for n in ", ".join(lists).split(", ")
    ]
    after = originals(project)
    harmed = [path for path in before | after if before.get(path) != after.get(path)]
    assert [path for path in harmed if not any(map(path.is_relative_to, named))] == []
    assert named == [absolute] or not has_overlays
    for name in os.environ["FOLDERS"].split():
        assert (peer / "work" / name / "result").read_text() == "new"
    assert not list(peer.rglob("database"))  # which it has only opened


WRITES_ABOVE = """\
import contextlib, os, pathlib
with contextlib.suppress(OSError):
    pathlib.Path("../shortcut/model").write_text("new")
pathlib.Path("result").write_text(pathlib.Path("data/a").read_text())
print(os.path.abspath("result"), os.listdir("runs"), sep="\\n")
"""


@pytest.mark.slow
@needs_overlays
def test_links_above_and_into_replaced_data_with_the_runs_in_the_project(project, monkeypatch):
    monkeypatch.setattr(layout, "COPIED_BYTES", 0)
    monkeypatch.setenv(RUNS_VARIABLE, str(project / "runs"))
    write("../far/model", "data/a", "site/b")
    Path("../shortcut").symlink_to(project.with_name("far"))
    Path("site/a").symlink_to("../data/a")
    Path("mine.py").write_text(WRITES_ABOVE)

    result, runs = (run_copy("--data", "site") / "log").read_text().splitlines()

    assert Path(result).read_text() == Path("../far/model").read_text() == "old"
    assert runs == "[]"


@pytest.mark.thorough
@needs_overlays
def test_what_python_prints_at_its_start_is_no_failure_of_an_overlay(project, monkeypatch):
    Path("sitecustomize.py").write_text("print('Welcome')")
    monkeypatch.setenv("PYTHONPATH", str(project), prepend=os.pathsep)
    assert overlays.find_failures(project.with_name("peers") / "peer-1", [str(project)]) == {}


CONTINUES = """\
import os, pathlib
for name in "large", "data/large", "../beside/large":
    pathlib.Path(name).write_text(pathlib.Path(name).read_text() + "+")
    print(pathlib.Path(name).read_text())
print(os.path.exists("deleted"))
pathlib.Path("deleted").unlink(missing_ok=True)
"""


@pytest.mark.thorough
@needs_overlays
def test_a_restart_in_overlays_keeps_what_the_copy_has_written_and_deleted(project):
    write("large", "deleted", "../site/large", "../beside/large")
    enter = f"import os\nos.chdir(os.environ['{overlays.WORK_VARIABLE}'])\n"
    Path("mine.py").write_text(enter + CONTINUES)
    peer = project / "runs/two/peers/peer-1"
    covered = str(project), str(project.with_name("site"))
    overlays.request(peer, layout.Source(*covered, runs=str(project / "runs"), covered=covered))
    command = [sys.executable, "-m", overlays.MODULE, peer, "process", "mine"]

    first, second = (subprocess.check_output(command, text=True).split() for _ in range(2))

    overlays.tidy(peer)
    assert first == ["old+"] * 3 + ["True"]
    assert second == ["old++"] * 3 + ["False"]
