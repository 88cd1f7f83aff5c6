"""The summary of ``.ci/run`` tells a stage that has passed from one that could not run."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="only a clone has .ci")


def summary_of(command: str, **variables: str) -> str:
    """Run a command as a stage; return its verdict and the exit code that the run would have."""
    script = f'source .ci/stages.sh; stage it {command}; echo "${{summary[0]}} $has_failed"'
    output = subprocess.check_output(
        ["bash", "-euc", script], cwd=ROOT, env=os.environ | variables, text=True
    )
    return output.rpartition("it: ")[2].strip()


def test_a_stage_passes_or_fails_with_its_command() -> None:
    assert summary_of("true") == "ok 0"
    assert summary_of("false") == "FAILED 1"


def test_idle_work_gets_the_usual_priority_when_the_run_waits_for_it(tmp_path: Path) -> None:
    if subprocess.run(["nice", "-n", "-1", "true"], capture_output=True, check=False).stderr:
        pytest.skip("this user may not raise a priority")
    work = "nice >started; until [ $(nice) = 0 ]; do :; done; echo done; exit 3"
    script = f"""
        source {shlex.quote(str(ROOT))}/.ci/stages.sh
        mkdir build
        mkfifo started
        when_idle timeout --foreground 200 sh -c '{work}' >log &
        cat started
        finish $! log || echo $?
    """
    output = subprocess.check_output(["bash", "-euc", script], cwd=tmp_path, text=True)
    assert output.split() == ["19", "done", "3"]
    assert not list((tmp_path / "build").iterdir())


def test_an_image_without_an_engine_is_skipped(tmp_path: Path) -> None:
    docker = tmp_path / "docker"
    docker.write_text("#!/bin/sh\nexit 1\n")
    docker.chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    assert summary_of(".ci/engine image", PATH=path, TMPDIR=str(tmp_path)) == "skipped 0"


@pytest.mark.parametrize("on_github", [True, False])
@pytest.mark.parametrize("is_mounted", [True, False])
def test_only_a_container_on_github_gets_an_engine_of_its_own(on_github, is_mounted, tmp_path):
    """An engine answers at the usual socket; in that container, it is the host's."""
    programs = {
        "mountpoint": "true" if is_mounted else "false",
        "debootstrap": "false",
        "dockerd": 'echo "$@" >"$TMPDIR/started"',
        "docker": '[ -z "$DOCKER_HOST" ] || grep -qse "--host $DOCKER_HOST" "$TMPDIR/started"',
    }
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    variables = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "TMPDIR": str(tmp_path),
        "DOCKER_HOST": "",
        "GITHUB_ACTIONS": "true" if on_github else "",
    }
    assert summary_of(".ci/engine base", **variables) == "ok 0"
    host = subprocess.check_output([ROOT / ".ci/engine", "host"], env=variables, text=True).strip()
    if on_github and is_mounted:
        assert host.startswith(f"unix://{tmp_path}/")
        assert (tmp_path / "started").read_text() == f"--host {host}\n"
    else:
        assert not host
        assert not (tmp_path / "started").exists()


@pytest.mark.thorough
def test_an_environment_that_cannot_be_built_is_skipped(tmp_path: Path) -> None:
    without_tools = shlex.join(["env", f"PATH={tmp_path}", sys.executable])
    command = f"{without_tools} -m tests.environments --skip-code $SKIPPED --build python315"
    assert summary_of(command, XDG_CACHE_HOME=str(tmp_path)) == "skipped 0"
