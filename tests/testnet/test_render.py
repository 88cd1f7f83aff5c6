"""Compose and Kubernetes files: they are what the official schemas allow, and say what was planned.

``schemas/compose-spec.json`` is of github.com/compose-spec/compose-spec, commit 170098b, under the
Apache License 2.0. Kubernetes' schemas come with the package kubernetes-validate.
"""

import json
import re
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

import testnet
from p2pfl_torrent.config import PeerConfig
from p2pfl_torrent.config.swarm_secret import launcher_variables
from p2pfl_torrent.overlay.identity import Identity
from testnet.entry import main
from testnet.plans import description
from testnet.plans.description import from_mapping
from testnet.plans.plan import LinkShape
from testnet.render import compose, fleet_objects, kubernetes
from testnet.render.fleet_objects import RenderedFleet

FLEETS = Path(testnet.__file__).with_name("fleets")
SCHEMA = Path(__file__).with_name("schemas") / "compose-spec.json"
VERSIONS = ("1.30", "1.34")  # of Kubernetes: an old and a new one


def made(
    fleet: str = "seed", *, gpus: int = 0, link_image: str = "", **values: Any
) -> RenderedFleet:
    read = description.load(FLEETS / f"{fleet}.toml", **values)
    return fleet_objects.plan_for_engine(
        read, read.name, gpus=gpus, image="peer:1", link_image=link_image
    )


def composed(fleet: RenderedFleet) -> Any:
    return yaml.safe_load(compose.render(fleet)["compose.yaml"])


def objects(fleet: RenderedFleet) -> list[dict[str, Any]]:
    return list(yaml.safe_load_all(kubernetes.render(fleet)["fleet.yaml"]))


KINDS = [
    {},
    {"gpus": 2},
    {"link_image": "link:1"},
    {"fleet": "hundred"},
    {"fleet": "docker-4", "gpus": 1, "link_image": "link:1"},
]


@pytest.mark.thorough
@pytest.mark.parametrize("kind", KINDS, ids=str)
def test_compose_files_match_the_schema(kind: dict[str, Any]) -> None:
    jsonschema = pytest.importorskip("jsonschema", reason="needs jsonschema (extra dev)")
    schema = json.loads(SCHEMA.read_text(encoding="utf-8"))
    jsonschema.Draft7Validator(schema).validate(composed(made(**kind)))
    with pytest.raises(jsonschema.ValidationError):
        wrong = composed(made(**kind))
        wrong["services"]["peer-1"]["memory_limits"] = 3
        jsonschema.Draft7Validator(schema).validate(wrong)


@pytest.mark.thorough
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("kind", KINDS, ids=str)
def test_kubernetes_objects_match_the_schemas(kind: dict[str, Any], version: str) -> None:
    validate = pytest.importorskip(
        "kubernetes_validate", reason="needs kubernetes-validate (extra dev)"
    )
    for each in objects(made(**kind)):
        validate.validate(each, version, strict=True)
    with pytest.raises(validate.ValidationError):
        validate.validate({**each, "sepc": {}}, version, strict=True)


def test_every_peer_has_its_limits_and_part_of_the_data() -> None:
    fleet = made()
    services = composed(fleet)["services"]
    assert list(services) == ["bootstrap", *(f"peer-{n}" for n in range(1, 11))]
    sensor = services["peer-9"]
    assert sensor["deploy"]["resources"]["limits"] == {
        "cpus": "0.1", "memory": "2000000000b", "pids": 512,
    }  # fmt: skip
    assert sensor["memswap_limit"] == "2000000000b"  # else it would use swap
    assert "--part 9/10" in sensor["command"][2]
    assert f"/p2p/{fleet.identity.peer_id} " in sensor["command"][2]
    assert (sensor["cap_drop"], sensor["labels"][fleet_objects.LABEL]) == (["ALL"], "seed")
    jobs = [each for each in objects(fleet) if each["kind"] == "Job"]
    low = next(each for each in jobs if each["metadata"]["name"] == "seed-smartphone-low")
    assert (low["spec"]["completions"], low["spec"]["parallelism"]) == (4, 4)
    assert low["spec"]["backoffLimitPerIndex"] == 3  # a failing peer does not stop others
    assert low["spec"]["template"]["spec"]["restartPolicy"] == "Never"
    [container] = low["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["limits"] == {"cpu": "0.3", "memory": "2000000000"}
    assert "--part $((3 + JOB_COMPLETION_INDEX))/10" in container["command"][2]


def test_the_command_for_the_logs_follows_all_pods() -> None:
    [text] = kubernetes.render(made()).values()
    assert int(re.search(r"kubectl logs --follow .* --max-log-requests (\d+)", text)[1]) >= 11


def test_other_containers_shape_the_links() -> None:
    assert any("give --link-image" in each for each in made().plan.not_enforced)
    assert not [name for name in composed(made())["services"] if name.endswith("-link")]
    fleet = made(link_image="link:1")
    services = composed(fleet)["services"]
    able = [name for name, each in services.items() if "cap_add" in each]
    assert able == [f"peer-{n}-link" for n in range(1, 11)]
    assert services["peer-3"]["network_mode"] == "service:peer-3-link"
    assert "rate 5000000 " in services["peer-3-link"]["command"][2]
    for job in (each for each in objects(fleet) if each["kind"] == "Job"):
        pod = job["spec"]["template"]["spec"]
        [link] = pod["initContainers"]
        assert link["securityContext"]["capabilities"]["add"] == ["NET_ADMIN"]
        assert "add" not in pod["containers"][0]["securityContext"]["capabilities"]


def test_gpus_are_requested_and_named() -> None:
    services = composed(made(gpus=2))["services"]
    server = services["peer-10"]
    [device] = server["deploy"]["resources"]["reservations"]["devices"]
    assert (device["capabilities"], device["device_ids"]) == (["gpu"], ["0"])
    assert 0.3 < float(server["environment"]["P2PFL_TORRENT_GPU_FRACTION"]) < 0.5
    assert server["tmpfs"][0].endswith(",exec")  # for Triton's cache
    assert "exec" not in services["bootstrap"]["tmpfs"][0]
    assert server["environment"]["CUDA_VISIBLE_DEVICES"] == "0"
    [job] = [
        each for each in objects(made("docker-4", gpus=1)) if "edge" in each["metadata"]["name"]
    ]
    [container] = job["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["limits"]["nvidia.com/gpu"] == "1"
    fleet = made()
    environment = composed(fleet)["services"]["peer-1"]["environment"]
    assert environment == {"CUDA_VISIBLE_DEVICES": "", **launcher_variables(fleet.secret)}


def test_the_files_contain_the_configuration_and_the_bootstrap_key(tmp_path: Path) -> None:
    fleet = made()
    files = compose.render(fleet)
    (tmp_path / "swarm.yaml").write_text(files["swarm.yaml"])
    assert PeerConfig.load(tmp_path / "swarm.yaml") == fleet.config
    script = fleet_objects.BOOTSTRAP.partition("exec")[0].replace("/state", str(tmp_path))
    subprocess.run(
        ["sh", "-ec", script],
        env={fleet_objects.KEY_VARIABLE: fleet.key, "PATH": "/usr/bin:/bin"},
        check=True,
    )
    assert Identity.load_or_create(tmp_path / "identity.key").peer_id == fleet.identity.peer_id


def test_every_script_is_valid() -> None:
    fleet = made(link_image="link:1")
    scripts = [
        fleet_objects.BOOTSTRAP,
        fleet.peer_script("a", "1"),
        fleet_objects.shaping_script(LinkShape(1e6, None, 0.1, 0.02)),
    ]
    for script in scripts:
        subprocess.run(["sh", "-n"], input=script, text=True, check=True)
        assert "@" not in script
    commands = composed(fleet)["services"]["peer-1"]["command"]
    assert commands[2].replace("$$", "$") == fleet.peer_script("bootstrap", "1")


def test_names_and_disks_are_valid_in_kubernetes() -> None:
    read = from_mapping(
        {"devices": {"a_card": 2}, "profiles": {"a_card": {"disk": "1 GB"}}, "name": "My_Fleet-"}
    )
    found = objects(
        fleet_objects.plan_for_engine(read, read.name, gpus=0, image="a", link_image="")
    )
    assert {each["metadata"]["name"] for each in found} == {
        "my-fleet", "my-fleet-bootstrap", "my-fleet-a-card",
    }  # fmt: skip
    volumes = found[-1]["spec"]["template"]["spec"]["volumes"]
    assert {"name": "state", "emptyDir": {"sizeLimit": "1000000000"}} in volumes


def test_a_run_name_may_begin_with_a_digit() -> None:
    read = description.load(FLEETS / "seed.toml")
    found = objects(
        fleet_objects.plan_for_engine(read, "2026-12", gpus=0, image="a", link_image="")
    )
    assert {each["metadata"]["name"][:12] for each in found} == {"run-2026-12", "run-2026-12-"}


@pytest.mark.parametrize(
    ("engine", "file"), [("compose", "compose.yaml"), ("kubernetes", "fleet.yaml")]
)
def test_the_command_writes_files_and_prints_warnings(
    engine: str, file: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["render", engine, str(FLEETS / "seed.toml"), "--clients", "4", "--name", "four"]
    assert main([*command, "--out", str(tmp_path / "out")]) == 0
    shown = capsys.readouterr().out
    assert str(tmp_path / "out" / file) in shown
    assert "give --link-image" in shown
    text = (tmp_path / "out" / file).read_text(encoding="utf-8")
    assert text.startswith("# Fleet seed, run four: 4 peers.")
    assert main([*command, "--out", str(tmp_path / "out"), "--gpus", "-1"]) == 1
    assert "--gpus is -1" in capsys.readouterr().err
    (tmp_path / "taken").write_text("")
    assert main([*command, "--out", str(tmp_path / "taken")]) == 1
    assert "cannot be written" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("engine", "name"), [("compose", "compose.yaml"), ("kubernetes", "fleet.yaml")]
)
def test_only_the_owner_can_read_the_file_with_keys(engine, name, tmp_path) -> None:
    (tmp_path / name).write_text("an earlier file")
    (tmp_path / name).chmod(0o666)
    assert main(["render", engine, "docker-4", "--out", str(tmp_path)]) == 0
    assert "CAES" in (tmp_path / name).read_text()
    assert (tmp_path / name).stat().st_mode & 0o777 == 0o600


def test_compose_takes_no_given_text_for_a_variable() -> None:
    fleet = replace(made(link_image="li$nk"), image="im${age}")
    text = compose.render(fleet)["compose.yaml"]
    assert {each["image"] for each in yaml.safe_load(text)["services"].values()} == {
        "im$${age}",
        "li$$nk",
    }
    assert "$" not in text.replace("$$", "")


def test_a_line_break_does_not_end_the_comment() -> None:
    fleet = made()
    fleet = replace(fleet, plan=replace(fleet.plan, not_enforced=("a\nb: 1\u2028c: 2\x1b",)))
    assert yaml.safe_load(fleet.comment("")) is None
