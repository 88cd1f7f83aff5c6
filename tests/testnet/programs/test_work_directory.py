"""Whatever a copy of a program writes, the user's files stay as they are."""

import json
import os
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from testnet import ray_cluster
from testnet.entry import main
from testnet.machine import why_no_namespaces
from testnet.programs import inputs, layout, overlays, protection, work_directory
from testnet.programs.layout import Source
from testnet.programs.workload import Workload
from testnet.runs import run_directory
from tests.testnet.plans import a_plan
from tests.testnet.test_placement import node


def write(*names, text="old"):
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def contents(folder):
    files = (path for path in Path(folder).rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_text() for path in files}


@pytest.fixture
def work(project):
    return project.with_name("work")


@pytest.mark.parametrize(
    "name", ["saved/1/last.pt", "saved/new", ".cache/a", ".log", "scratch/a", "data/a", "latest"]
)
def test_a_relative_path_leads_to_a_private_file(project, work, name):
    write("saved/1/last.pt", ".cache/a", ".log", "../far/scratch/a", "../far/site/a")
    Path("scratch").symlink_to("../far/scratch")
    Path("scratch/circle").symlink_to(".")
    Path("latest").symlink_to(project / "saved/1/last.pt")
    before = contents(project), contents("../far")
    work_directory.fill(
        work, Source(str(project), str(project.with_name("far") / "site"), room=1000)
    )
    with (work / name).open("a") as file:
        file.write(", new")
    assert (contents(project), contents("../far")) == before
    work_directory.keep_only_results(work)
    result = "saved/1/last.pt" if name == "latest" else name
    assert contents(work) == {result: ", new" if name == "saved/new" else "old, new"}


def test_a_restart_keeps_what_the_copy_has_written_and_deleted(project, work):
    write("model.pt", "cache/a")
    work_directory.fill(work, Source(str(project), "", room=1000))
    write(work / "model.pt", text="new")
    shutil.rmtree(work / "cache")
    work_directory.fill(work, Source(str(project), "", room=1000))
    assert not (work / "cache").exists()
    work_directory.keep_only_results(work)
    assert (os.listdir(work), contents(work)) == (["model.pt"], {"model.pt": "new"})


def test_only_large_files_and_those_in_crowded_folders_are_linked(project, work, monkeypatch):
    monkeypatch.setattr(layout, "MAX_ENTRIES", 20)
    write("saved/deep/small", *(f"pictures/{number}" for number in range(21)))
    write("saved/large", text="x" * 2000)
    work_directory.fill(work, Source(str(project), "", room=1000))
    linked = {path.name for path in work.rglob("*") if path.is_symlink()}
    assert linked == {"large", *map(str, range(21))}


def test_runs_inside_the_project_are_left_out(project):
    write("out/runs/two/peers/peer-1/work/result", "out/mine")
    work = project / "out/runs/two/peers/peer-2/work"
    work_directory.fill(work, Source(str(project), "", room=1000, runs=str(project / "out/runs")))
    assert os.listdir(work / "out") == ["mine"]


WRITES_EVERYWHERE = """\
import os, sys, helper
from p2pfl_torrent.config import OVERRIDES_VARIABLE
peers = os.path.dirname(os.path.dirname(os.environ[OVERRIDES_VARIABLE]))
beside = os.path.dirname(__file__)
for name in "saved/large", "saved/far/a", "data/a", f"{beside}/log", sys.argv[1]:
    assert open(name).read() == "old", name
    open(name, "a").write(", new")
os.remove(f"{beside}/helper.py")
sys.exit(f"sees {len(os.listdir(peers))} peer")
"""


@pytest.mark.first_level
@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_namespaces()), reason="needs namespaces")
@pytest.mark.parametrize("backend", ["process", "netns"])
def test_files_that_are_not_copied_are_protected_too(project, monkeypatch, capsys, backend):
    monkeypatch.setattr(layout, "COPIED_BYTES", 0)
    write("saved/large", "log", "../far/linked/a", "../far/site/a", "../far/out/a")
    Path("saved/far").symlink_to("../../far/linked")
    Path("helper.py").touch()
    Path("mine.py").write_text(WRITES_EVERYWHERE)
    before = contents(project), contents("../far")
    main(f"up two.toml mine.py --backend {backend} --data ../far/site -- ../far/out/a".split())
    assert (contents(project), contents("../far")) == before
    assert "failed: sees 1 peer" in capsys.readouterr().err
    changed = run_directory.find("two").path.glob(f"peers/*/changed{project}/saved/large")
    assert "old, new" in [path.read_text() for path in changed]


@pytest.mark.slow
def test_files_that_cannot_be_protected_are_named_before_the_start(monkeypatch, capsys):
    monkeypatch.setattr(layout, "COPIED_BYTES", 1000)
    monkeypatch.setattr("testnet.programs.overlays.MODULE", "absent_module")
    write("saved/large", text="x" * 2000)
    main(["up", "two.toml", "mine.py"])
    assert "too large to copy: saved/large." in capsys.readouterr().out.partition("building")[0]


def test_each_machine_of_a_cluster_gets_the_overlays_that_work_there(project):
    run = run_directory.RunDir(project.with_name("runs") / "two")
    machines = {"peer-1": node("local", 1), "peer-2": node("remote", 1)}
    ray_cluster.write_machines(run.path, machines)
    answers = {"peer-1": {}, "peer-2": {str(project): "no overlay can be mounted"}}
    backend = SimpleNamespace(
        plan=a_plan(2, backend="ray"),
        run_command=lambda peer, command, timeout: json.dumps(answers[peer]),
    )
    workload = Workload(str(project / "mine.py"), directory=str(project))
    [warning] = protection.protect_files(run, backend, workload)
    assert warning.endswith("This concerns the peers on remote.")
    assert [path.parent.name for path in run.path.glob(f"peers/*/{overlays.FILE}")] == ["peer-1"]


@pytest.mark.parametrize("word", ["{}", "--out={}", "+out={}", "-o{}", "a,{}", "{}/model"])
def test_an_absolute_path_is_found_in_any_form_of_argument(project, word):
    write("../results/model.pt")
    results = project.with_name("results")
    workload = Workload("mine.py", (word.format(results), os.devnull, f"{results}/new"))
    [found] = inputs.absolute_arguments(workload, 1)
    assert Path(found).is_relative_to(results)


def test_a_start_that_was_killed_while_it_copied_begins_again(project, work, monkeypatch):
    write("model.pt")
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "copy2", lambda *_: sys.exit())
        with pytest.raises(SystemExit):
            work_directory.fill(work, Source(str(project), room=1000))
    work_directory.fill(work, Source(str(project), room=1000))
    assert contents(work) == contents(project)
