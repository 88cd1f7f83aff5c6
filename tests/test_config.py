import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from p2pfl_torrent.config import PeerConfig, explain_differences, list_keys, yaml_file
from p2pfl_torrent.config.chunk_plan import plan_layout
from p2pfl_torrent.config.swarm_terms import swarm_terms
from p2pfl_torrent.core.errors import ConfigError
from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec
from p2pfl_torrent.core.terms.genesis import Terms, decode_terms, differences, encode_terms

ROOT = Path(__file__).parent.parent
PEER = "12D3KooWSDq3NPZBpjCNpqUv3KzFZmZ3g7ERceJyaCZ9bArpRfMy"
SPEC = ModelSpec((TensorSpec("w", "F32", (100, 10)), TensorSpec("b", "F32", (10,))))

EXAMPLE = """
federate:
  client_num: 10
  total_round_num: 50
  mode: distributed

topology:
  use: true
  type: mesh  # star, ring, mesh, tree, custom
  connections: 3  # connections per node
  timeout: 120.0
  max_connection_attempts: 5

bittorrent:
  enable: true
  timeout: 600.0
  chunk_selection: rarest_first
  min_completion_ratio: 0.8

chunk:
  num_chunks: 20
  importance_method: l2_norm
  importance_config:
    l2_norm:
      depth_boost: 0.3
      normalize_by_size: true
"""


def load(tmp_path: Path, text: str) -> PeerConfig:
    file = tmp_path / "swarm.yaml"
    file.write_text(text)
    return PeerConfig.load(file)


def test_an_example_with_many_keys_loads(tmp_path: Path) -> None:
    config = load(tmp_path, EXAMPLE)
    assert config.federate.client_num == 10
    assert config.bittorrent.timeout == 600.0
    terms = swarm_terms(config, SPEC)
    assert terms.mode == "swarm"
    assert terms.rounds.exchange_timeout == 600.0


def test_examples_load() -> None:
    examples = sorted((ROOT / "examples").glob("*.yaml"))
    assert examples
    for file in examples:
        data = yaml.safe_load(file.read_text())
        if "custom_graph" in data.get("topology", {}):
            data.setdefault("federate", {})["client_num"] = len(data["topology"]["custom_graph"])
        PeerConfig.from_mapping(data)


@pytest.mark.parametrize("text", ["{}", "# nothing\n", "federate:\nchunk:\n"])
def test_missing_keys_have_their_defaults(tmp_path: Path, text: str) -> None:
    assert load(tmp_path, text) == PeerConfig()


GROUPS = "{{federate: {{mode: reduce, client_num: 99, {}}}, topology: {{type: groups}}}}"
MEDIAN = "{{federate: {{mode: {}, aggregator: fedmedian, client_num: 9}}, topology: {{type: {}}}}}"
KRUM = MEDIAN.replace("fedmedian", "krum")


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("bittorrent: {timout: 3}", "timout is not a key; did you mean bittorrent.timeout?"),
        ("num_chunks: 3", "num_chunks is not a key; did you mean chunk.num_chunks?"),
        ("federat: {}", "federat is not a key"),
        ("chunk: {zstd: 3}", "did you mean chunk.zstd_level?"),
        ("topology: {timeouts: 3}", "did you mean topology.timeout?"),
        ("{1: 2}", "1 is not a key"),
        ("bittorrent: {timeout: soon}", "bittorrent.timeout must be a number, not 'soon'."),
        ("federate: {client_num: true}", "federate.client_num must be a whole number, not 'true'."),
        ("chunk: {include: {w: 1}}", "chunk.include must be a list, not keys with"),
        ("chunk: {include: [[w]]}", "chunk.include[0] must be text, not a list."),
        ("swarm: {name: }", "swarm.name has no value: give it one, or leave the key out."),
        ("federate: 3", "federate must hold keys"),
        ("- a", "the file must hold keys"),
        ("federate: {mode: standalone}", "fragment or reduce or auto."),
        ("chunk: {importance_method: snipp}", "may not be 'snipp'"),
        ("chunk: {importance_config: {fisher: {dampin: 1}}}", "did you mean chunk.importance_con"),
        ("chunk: {importance_config: {adaptive: {slow: 0}}}", "slow is 0.0: it must be above 0"),
        ("bittorrent: {timeout: nan}", "timeout is nan: it must be above 0, at most 604,800."),
        ("bittorrent: {timeout: inf}", "timeout is inf"),
        ("bittorrent: {timeout: '0,5'}", "not '0,5': write decimals with a point, and thousands"),
        ("bittorrent: {timeout: 1:30}", "must be a number, not '1:30'."),
        ("federate: {quorum: 1.5}", "quorum is 1.5: it must be from 0 to 1."),
        ("federate: {client_num: 99999999999}", "client_num is 99999999999"),
        ("federate: {client_num: 1025}", "client_num is 1025: it must be from 1 to 1,024."),
        ("chunk: {num_chunks: 70000}", "from 1 to 65,536"),
        ("chunk: {include: []}", "chunk.include has 0 entries"),
        (f"swarm: {{run_id: {'x' * 65}}}", "run_id has 65 characters: it may have at most 64."),
        ("{federate: {mode: fragment}, chunk: {delta: true}}", "chunk.delta needs the same wei"),
        ("federate: {mode: neighbour, aggregator: fedadam}", "work with federate.mode: neighbour"),
        ("federate: {mode: neighbour, importance_weighting: true}", "weighting needs a weight"),
        ("federate: {aggregator: fedmedian}", "federate.client_num of at least 3, not 2"),
        ("federate: {aggregator: krum}", "which needs federate.client_num of"),
        ("{federate: {mode: reduce}, topology: {type: ring}}", "not work with topology.type: ring"),
        ("{federate: {mode: reduce, aggregator: krum, client_num: 9}, topology: {type: full}}",
         "krum needs whole updates in one place"),
        ("{federate.mode: swarm, topology: groups}",
         "does not work with federate.mode: swarm: change one"),
        (GROUPS.format("aggregator: fedmedian"), "fedmedian needs each member's own values"),
        (GROUPS.format("clip_norm: 3"), "not work with topology.type: groups"),
        ("{federate: {mode: fragment}, bittorrent: {fill: recycle}}", "recycle needs the same wei"),
        ("federate: {aggregator: krum, client_num: 4}", "needs federate.client_num of at least 5,"),
        (MEDIAN.format("neighbour", "star"), "a peer with 1 neighbour gets 2, its own included:"),
        (MEDIAN.format("fragment", "mesh"), "gets 1.75, its own included: give each more neighb"),
        (MEDIAN.format("fragment", "mesh"), "(topology, federate.fragment_share), or choose ano"),
        (KRUM.format("neighbour", "ring"), "krum needs 5 versions of a chunk, and with federate"),
        (KRUM.format("fragment", "full"), "not work with federate.mode: fragment"),
        ("federate: {aggregator: scaffold, overlap: true}", "not work with federate.overlap"),
        ("federate: {mode: neighbour, aggregator: scaffold}", "work with federate.mode: neighbour"),
        ("federate: {min_members: 5}", "above federate.client_num (2)"),
        ("network: {listen: [tcp]}", "network.listen: 'tcp' is not of the form"),
        ("network: {bootstrap: [/ip4/1.2.3.4/tcp/1]}", "network.bootstrap"),
        ("security: {allow: [me]}", "security.allow: 'me'"),
        ("security: {admission: closed}", "use secret or allowlist or invitation or open."),
        ("security: {admission: allowlist}", "security.allow is empty: list the PeerIds"),
        ("security: {admission: invitation}", "security.authorities is empty: list the PeerIds"),
        (f"security: {{allow: [{PEER}]}}", "security.admission is secret: make that allowlist,"),
        (f"security: {{authorities: [{PEER}]}}", "secret: make that invitation, or remove it."),
        ("security: {invitation: x}", "security.invitation is given, but security.admission is s"),
        ("topology: {type: custom}", "custom_graph is empty"),
        ("topology: {type: custom, custom_graph: {1: [9]}}", "names member 9"),
        ("topology: {custom_graph: {1: [2]}}", "make the type custom"),
        ("federate: {client_num: 3, client_num: 4}", "near line 1: client_num is there twice"),
        ("a: [", "not valid YAML near line 1"),
        ("a: !!python/object:os.system {}", "not valid YAML near line 1"),
    ],
)  # fmt: skip
def test_an_error_is_one_sentence_with_file_and_key(
    tmp_path: Path, text: str, sentence: str
) -> None:
    with pytest.raises(ConfigError) as raised:
        load(tmp_path, text)
    message = str(raised.value)
    assert message.startswith(f"{tmp_path / 'swarm.yaml'}: ")
    assert sentence in message
    assert "\n" not in message


def test_keys_in_a_later_file_replace_those_in_an_earlier_one(tmp_path: Path) -> None:
    common, site, bad = (tmp_path / name for name in ("swarm.yaml", "site.yaml", "bad.yaml"))
    common.write_text(
        f"security: {{admission: invitation, authorities: [{PEER}]}}\n"
        "federate: {client_num: 5, total_round_num: 7}\nnetwork:\n"
    )
    site.write_text("federate: {client_num: 6}\nsecurity: {invitation: /site/invitation.txt}\n")
    config = PeerConfig.load(common, site)
    assert (config.federate.client_num, config.federate.total_round_num) == (6, 7)
    assert config.security.authorities == [PEER]
    assert config.security.invitation == "/site/invitation.txt"

    bad.write_text("federate: {client_num: many}\n")
    with pytest.raises(ConfigError, match=r"bad\.yaml: federate\.client_num must be a whole"):
        PeerConfig.load(common, bad)
    bad.write_text("federate: {min_members: 9}\n")
    with pytest.raises(
        ConfigError, match=r"swarm\.yaml with .*bad\.yaml: federate\.min_members is 9"
    ):
        PeerConfig.load(common, bad)


def test_a_missing_or_binary_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nowhere\.yaml does not exist"):
        PeerConfig.load(tmp_path / "nowhere.yaml")
    (tmp_path / "binary.yaml").write_bytes(b"\xff\xd8\xff\xe0\x00")
    with pytest.raises(ConfigError, match=r"binary\.yaml: line 1 is not in UTF-8"):
        PeerConfig.load(tmp_path / "binary.yaml")


plain = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner),
    max_leaves=8,
)
KEYS = [row.path for row in list_keys()]


@pytest.mark.thorough
@given(st.sampled_from(KEYS), plain)
def test_any_value_of_any_key_is_accepted_or_an_error_that_names_the_section(
    path: str, value: Any
) -> None:
    data: dict[str, Any] = {}
    place = data
    *groups, name = path.split(".")
    for group in groups:
        place = place.setdefault(group, {})
    place[name] = value
    try:
        PeerConfig.from_mapping(data)
    except ConfigError as error:
        assert groups[0] in str(error)  # noqa: PT017 - most values are invalid, not all


def test_with_values_validates_like_a_file() -> None:
    config = PeerConfig().with_values(
        bittorrent__timeout=30, chunk__importance_config__l2_norm__depth_boost=0.5
    )
    assert config.bittorrent.timeout == 30.0
    assert config.chunk.importance_config.l2_norm.depth_boost == 0.5
    assert PeerConfig().bittorrent.timeout == 600.0
    for wrong in ({"bittorrent__timout": 3}, {"bittorrent__timeout": "soon"}, {"swarm": 3},
                  {"swarm__name__first": "x"}, {"federate__client_num": 0}):  # fmt: skip
        with pytest.raises(ConfigError):
            PeerConfig().with_values(**wrong)


def test_a_configuration_survives_a_round_trip_through_yaml(tmp_path: Path) -> None:
    config = PeerConfig().with_values(
        topology__type="custom",
        topology__custom_graph={2: [1], 1: [2]},
        topology__members=[PEER, PEER[:-1] + "x"],
        network__bootstrap=[f"/ip4/127.0.0.1/tcp/4001/p2p/{PEER}"],
        swarm__name="größe: 3",
    )
    assert load(tmp_path, config.to_yaml()) == config
    assert PeerConfig.from_mapping(config.to_mapping()) == config


@pytest.mark.parametrize(("rows", "chunks"), [(1, 1), (200, 1), (1024, 5), (10_000, 20)])
def test_a_tiny_model_has_fewer_chunks(rows: int, chunks: int) -> None:
    spec = ModelSpec((TensorSpec("w", "F32", (rows, 10)),))
    assert len(plan_layout(PeerConfig().with_values(federate__mode="swarm"), spec).chunks) == chunks


@pytest.mark.parametrize(
    ("members", "rows", "values", "chunks"),
    [
        (10, 10, {}, 4),
        (10, 250, {}, 9),
        (10, 5000, {}, 19),
        (4, 60_000, {}, 32),
        (7, 600_000, {}, 217),
        (200, 6000, {}, 128),
        (10, 250, {"chunk__num_chunks": 64}, 64),
        (10, 6000, {"chunk__num_chunks": 4}, 9),
        (10, 250, {"topology__type": "groups"}, 80),
    ],
)
def test_with_reduce_the_chunks_suit_the_members_and_the_model(members, rows, values, chunks):
    spec = ModelSpec((TensorSpec("w", "F32", (rows, 1000)),))
    values = {"federate__client_num": members, "topology__type": "full", **values}
    config = PeerConfig().with_values(federate__mode="reduce", **values)
    assert len(plan_layout(config, spec).chunks) == chunks


def test_genesis_keys_change_the_terms_and_local_keys_do_not() -> None:
    """The scope of each key in the reference is correct."""
    other: dict[str, object] = {
        "swarm.name": "other", "swarm.seed": 7, "swarm.run_id": "x", "swarm.site_name": "north",
        "federate.client_num": 5, "federate.total_round_num": 3, "federate.min_members": 3,
        "federate.join_timeout": 5.0, "federate.train_timeout": 5.0, "federate.quorum": 0.75,
        "federate.max_staleness": 1, "federate.max_num_samples": 5, "federate.on_merge": "reset",
        "federate.min_work": 0.5,
        "topology.use": False, "topology.type": "ring", "topology.connections": 4,
        "topology.arity": 3, "topology.timeout": 5.0, "topology.max_connection_attempts": 2,
        "bittorrent.enable": False, "bittorrent.timeout": 5.0,
        "bittorrent.chunk_selection": "random", "bittorrent.min_completion_ratio": 0.5,
        "bittorrent.active_requests": 3, "bittorrent.pending_requests": 3,
        "bittorrent.endgame_holders": 1, "bittorrent.upload_slots": 2,
        "bittorrent.announcements": "streams",
        "bittorrent.fill_max_age": 1, "bittorrent.linger": 1.0, "chunk.num_chunks": 3,
        "chunk.architecture": "cnn",
        "chunk.block_size": 4096, "chunk.importance_method": "random",
        "chunk.importance_config.magnitude.history_window": 3,
        "chunk.importance_config.magnitude.use_variance": False,
        "chunk.importance_config.snip.batch_size": 3,
        "chunk.importance_config.snip.use_cached": False,
        "chunk.importance_config.fisher.num_samples": 3,
        "chunk.importance_config.fisher.damping": 0.5,
        "chunk.importance_config.adaptive.early": "delta",
        "chunk.importance_config.adaptive.late": "delta",
        "chunk.importance_config.adaptive.slow": 0.5,
        "chunk.importance_config.adaptive.patience": 5,
        "network.uplink": 5.0, "network.connections_per_peer": 2,
        "network.listen": ["/ip4/127.0.0.1/tcp/1"], "network.announce": ["/ip4/1.2.3.4/tcp/1"],
        "network.lan": True, "network.upnp": True, "network.relay": True,
        "network.relay_nodes": [
            "/ip4/192.0.2.1/tcp/1/p2p/12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"
        ],
        "network.bootstrap": [f"/ip4/1.2.3.4/tcp/1/p2p/{PEER}"],
        "chunk.compression": "int8", "chunk.delta": True, "chunk.zstd_level": 3,
        "federate.aggregator": "fedmedian", "federate.trim_share": 0.1, "federate.byzantine": 2,
        "federate.server_lr": 0.1, "federate.server_beta1": 0.5, "federate.server_beta2": 0.5,
        "federate.server_tau": 0.01, "federate.importance_weighting": True,
        "bittorrent.fill": "renormalise", "bittorrent.fill_decay": 0.5,
        "bittorrent.critical_share": 0.5,
        "federate.mode": "neighbour", "topology.redraw": 3, "federate.overlap": True,
        "federate.clip_norm": 3.0, "federate.wait_timeout": 5.0, "federate.absence_timeout": 5.0,
        "storage.state_dir": "s", "storage.run_dir": "r", "storage.keep_rounds": 5,
        "metrics.prometheus_port": 9100, "metrics.prometheus_host": "::1",
        "privacy.clip_norm": 1.0, "privacy.delta": 1e-6, "federate.start_weights": "same",
        "federate.drift_correction": "on", "federate.adam_correction": "on",
        "metrics.tensorboard_dir": "t", "federate.shared_metrics": ["loss"],
        "federate.sample": 0.5, "storage.fresh": True, "storage.agreement_dir": "a",
        "security.secret": "a secret that is long enough",
    }  # fmt: skip
    base = PeerConfig().with_values(federate__mode="swarm", federate__client_num=4)
    spec = ModelSpec((TensorSpec("w", "F32", (10_000, 10)), TensorSpec("b", "F32", (10,))))
    ours = swarm_terms(base, spec)
    scopes = {row.path: row.scope for row in list_keys()}
    for path, value in other.items():
        config = base.with_values(**{path.replace(".", "__"): value})
        theirs = swarm_terms(config, spec)
        assert (theirs != ours) == (scopes[path] == "genesis"), path
        if theirs != ours:
            assert differences(ours, theirs)
    # Not tried: keys that only matter with another setting, that change the model's spec, or that
    # only `join` reads.
    untried = set(scopes) - set(other)
    assert {path for path in untried if not path.startswith("task.")} == {
        "swarm.site", "swarm.sites", "swarm.newcomer", "storage.previous_dir",
        "metrics.test_checksum", "storage.before_round", "federate.evaluate_every",
        "federate.collect_share", "topology.group_size",
        "federate.fragment_share", "topology.custom_graph", "topology.members",
        "chunk.importance_config.l2_norm.depth_boost",
        "chunk.importance_config.l2_norm.normalize_by_size",
        "privacy.noise_multiplier", "privacy.conspirators", "privacy.max_epsilon",
        "federate.secure_sums", "federate.secure_absent", "federate.secure_range",
        "federate.best_metric", "federate.greater_is_better", "federate.patience", "chunk.frozen",
        "chunk.include", "chunk.exclude", "chunk.norm_policy", "chunk.topk_share",
        "chunk.progressive_share",
        "security.admission", "security.allow", "security.authorities", "security.invitation",
    }  # fmt: skip


def test_the_admission_policy_is_shared_but_a_peers_invitation_is_not() -> None:
    spec = ModelSpec((TensorSpec("w", "F32", (10_000, 10)),))
    other = PEER[:-1] + "x"

    def terms(**security: object) -> Terms:
        config = PeerConfig.from_mapping({"security": security})
        return swarm_terms(config, spec)

    closed = [
        terms(admission="allowlist", allow=[PEER, other]),
        terms(admission="allowlist", allow=[PEER]),
        terms(admission="invitation", authorities=[PEER]),
        terms(admission="invitation", authorities=[other, PEER]),
    ]
    assert len({encode_terms(each) for each in [terms(), *closed]}) == 5
    assert explain_differences(closed[0], closed[1]) == "security.allow differs"
    assert explain_differences(terms(), closed[1]).startswith(
        "security.admission is secret here and allowlist"
    )
    assert terms(admission="allowlist", allow=[other, PEER]) == closed[0]
    assert terms(admission="invitation", authorities=[PEER], invitation="some.file") == closed[2]


def test_collect_share_is_only_a_term_in_the_mode_reduce() -> None:
    spec = ModelSpec((TensorSpec("w", "F32", (10, 10)),))
    for mode, expected in (("swarm", 0.0), ("reduce", 0.4)):
        config = PeerConfig.from_mapping(
            {"federate": {"mode": mode, "collect_share": 0.4}, "topology": {"type": "full"}}
        )
        assert swarm_terms(config, spec).collect_share == expected


def test_fragment_share_is_only_a_term_in_fragment_mode() -> None:
    spec = ModelSpec((TensorSpec("w", "F32", (10_000, 10)),))

    def terms(mode: str, share: float) -> Terms:
        config = PeerConfig().with_values(federate__mode=mode, federate__fragment_share=share)
        return swarm_terms(config, spec)

    assert terms("swarm", 0.5) == terms("distributed", 0.25)
    assert terms("fragment", 0.5) != terms("fragment", 0.25)


def test_the_largest_allowed_values_can_be_decoded_by_another_peer() -> None:
    """The bounds of the configuration are within those of the genesis's decoder."""
    most = PeerConfig().with_values(
        federate__client_num=1024,
        federate__total_round_num=1 << 31,
        federate__max_num_samples=1 << 31,
        federate__max_staleness=1000,
        federate__join_timeout=7 * 86400,
        swarm__seed=1 << 53,
        swarm__name="x" * 128,
        topology__connections=1 << 31,
        bittorrent__fill_max_age=1000,
    )
    terms = swarm_terms(most, SPEC)
    assert decode_terms(encode_terms(terms)) == terms


def test_the_order_of_a_custom_graph_does_not_matter() -> None:
    def terms(graph: dict[int, list[int]]) -> object:
        return (
            PeerConfig()
            .with_values(
                federate__client_num=3, topology__type="custom", topology__custom_graph=graph
            )
            .topology_terms()
        )

    assert terms({1: [3, 2], 2: [1]}) == terms({2: [1], 1: [2, 3]})


def test_without_an_overlay_all_peers_are_neighbours() -> None:
    assert PeerConfig().with_values(topology__use=False).topology_terms().type == "full"


def test_every_key_has_a_meaning_a_reason_and_bounds() -> None:
    for row in list_keys():
        assert row.meaning, row.path
        assert row.why, row.path
        assert row.scope in ("genesis", "local"), row.path
        if re.match(r"(whole )?number(?!:)", row.type):
            assert re.search(r"from|above", row.type), f"{row.path} has no bounds"
    assert msgspec.json.encode(list(list_keys()))


def test_large_files_are_read_fast_or_refused(tmp_path: Path) -> None:
    assert yaml_file._PARSER is yaml.CSafeLoader
    with pytest.raises(ConfigError, match="larger than 1 MiB"):
        load(tmp_path, "a: " + "x" * (1 << 20))


@pytest.mark.parametrize(
    ("section", "key", "written", "value"),
    [
        ("bittorrent", "timeout", "10 min", 600),
        ("federate", "join_timeout", "1.5d", 129_600),
        ("federate", "quorum", "75 %", 0.75),
        ("network", "uplink", "30 Mbit", 30),
        ("network", "uplink", "1 Gbit/s", 1000),
        ("network", "uplink", "30", 30),
        ("chunk", "block_size", "16 KiB", 16_384),
        ("chunk", "block_size", "0xFFFF", 65_535),
    ],
)
def test_a_value_may_have_a_unit(section: str, key: str, written: str, value: float) -> None:
    config = PeerConfig.from_mapping({section: {key: written}})
    assert config == PeerConfig.from_mapping({section: {key: value}})


def test_every_key_in_seconds_takes_units() -> None:
    for row in list_keys():
        if row.meaning.startswith("seconds"):
            PeerConfig().with_values(**{row.path.replace(".", "__"): "1 min"})


def test_a_unit_of_another_kind_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"network\.uplink has the unit 'MB': units of a rate"):
        PeerConfig.from_mapping({"network": {"uplink": "30 MB"}})


@pytest.mark.parametrize(
    ("data", "hint"),
    [
        ({"federate": {"num_rounds": 3}}, "did you mean federate.total_round_num?"),
        ({"num-server-rounds": 3}, "did you mean rounds?"),
        ({"federate": {"num_clients": 3}}, "did you mean federate.client_num?"),
        ({"federate": {"colour": 3}}, "see docs/reference/configuration.md."),
    ],
)
def test_a_key_of_another_library_gets_the_right_hint(data: dict[str, Any], hint: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(hint)):
        PeerConfig.from_mapping(data)


def with_peer_id(key: str, peer_id: str) -> PeerConfig:
    address = f"/ip4/127.0.0.1/tcp/4001/p2p/{peer_id}"
    sections = {
        "network.bootstrap": {"network": {"bootstrap": address}},
        "network.relay_nodes": {"network": {"relay_nodes": address}},
        "security.allow": {"security": {"admission": "allowlist", "allow": peer_id}},
        "security.authorities": {"security": {"admission": "invitation", "authorities": peer_id}},
        "topology.members": {"topology": {"members": peer_id}},
    }
    return PeerConfig.from_mapping(sections[key])


@pytest.mark.parametrize("damaged", [PEER[:-1], PEER[1:], PEER + "x", PEER[:20] + PEER[21:]])
@pytest.mark.parametrize(
    "key",
    ["network.bootstrap", "network.relay_nodes", "security.allow", "security.authorities",
     "topology.members"],
)  # fmt: skip
def test_a_peer_id_with_a_character_too_few_or_too_many_is_refused(key: str, damaged: str) -> None:
    with pytest.raises(ConfigError, match=f"{key}: {damaged} is not a whole PeerId"):
        with_peer_id(key, damaged)


@pytest.mark.parametrize(
    "peer_id",
    [
        PEER,
        "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N",
        "16Uiu2HAmLhLvBoYaoZfaMUKuibM6ac163GwKY74c5kiSLg5KvLpY",
        "bafzbeie5745rpv2m6tjyuugywy4d5ewrqgqqhfnf445he3omzpjbx5xqxe",
        "k51qzi5uqu5dlvj2baxnqndepeb86cbk3ng7n3i46uzyxzyqj2xjonzllnv0v8",
    ],
)
def test_an_address_may_have_any_of_libp2ps_peer_ids(peer_id: str) -> None:
    with_peer_id("network.relay_nodes", peer_id)
    with pytest.raises(ConfigError):
        with_peer_id("network.relay_nodes", peer_id[:-1])


def test_a_time_may_be_a_timedelta():
    assert PeerConfig.from_mapping({"deadline": timedelta(seconds=90)}).bittorrent.timeout == 90
    with pytest.raises(ConfigError, match="must be"):
        PeerConfig.from_mapping({"rounds": timedelta(seconds=90)})


@pytest.mark.parametrize("word", ["None", "none"])
def test_a_word_for_no_path_does_not_name_a_directory(word, tmp_path):
    (file := tmp_path / "swarm.yaml").write_text(f"storage:\n  run_dir: {word}\n")
    with pytest.raises(ConfigError, match=f'run_dir is {word}: write "" to unset'):
        PeerConfig.load(file)
    assert PeerConfig.from_mapping({"storage.run_dir": f"./{word}"}).storage.run_dir.endswith(word)
