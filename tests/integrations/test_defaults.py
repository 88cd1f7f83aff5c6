"""Every entry point has the same defaults, and a stored run keeps those with which it began."""

from concurrent.futures import Future, ThreadPoolExecutor
from itertools import permutations
from pathlib import Path

import pytest
import torch
import yaml
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import p2pfl_torrent
from p2pfl_torrent import JoinError, Peer, PeerConfig, attach, join
from p2pfl_torrent.cli import main
from p2pfl_torrent.integrations.round_counts import advised_rounds
from p2pfl_torrent.store import load_genesis
from tests.integrations import unlike_sites
from tests.integrations.test_site import ALONE, QUIET, Counter, round_ends
from tests.peer.swarms import TEST_TIMEOUT, identities

PATIENCE = {"federate.join_timeout": TEST_TIMEOUT}


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def in_threads(*programs):
    """Run each ``program(address, on_address)``; all but the first begin at the same time."""
    address = Future()
    with ThreadPoolExecutor(len(programs)) as pool:
        runs = [pool.submit(programs[0], [], address.set_result)]
        runs += [pool.submit(each, [address.result(TEST_TIMEOUT)], None) for each in programs[1:]]
        return [run.result() for run in runs]


# --- the number of rounds ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("steps", "rounds"),
    [(1, 1), (3, 1), (15, 7), (61, 30), (1000, 100), (10_001, 101), (30_000, 300)],
)
def test_the_rounds_are_those_that_the_manual_advises(steps, rounds):
    assert advised_rounds(steps, has_noise=False) == rounds
    assert advised_rounds(steps, has_noise=True) == min(steps, 10)


def loop(steps, peers, **options):
    """Return a program whose result is its rounds, its steps and its final weight."""

    def program(address, on_address):
        model = Counter()
        options.update(QUIET, on_address=on_address, config=PATIENCE, peers=peers)
        site = attach(model, address, num_samples=1, total_steps=steps, **options)
        taken = 0
        while not site.is_finished:
            model.learn()
            site.step()
            taken += 1
        return len(site.reports), taken, model.value

    return program


@pytest.mark.parametrize("steps", list(permutations([12, 18, 24]))[::2], ids=str)
def test_a_swarm_takes_the_largest_proposal(steps):
    results = in_threads(*(loop(each, 3) for each in steps))

    assert results == [(12, each, pytest.approx(sum(steps) / 3)) for each in steps]


@pytest.mark.parametrize("order", [1, -1], ids=["fixed first", "proposal first"])
def test_a_site_with_too_few_steps_sits_rounds_out(order):
    fixed, proposing = in_threads(*[loop(12, 2, rounds=6), loop(2, 2)][::order])[::order]

    assert fixed == (6, 12, 4 * 2 + 2 * 1.5)
    assert proposing == (6, 2, fixed[2])


def test_a_restarted_site_keeps_the_rounds_that_it_has_adopted():
    def programs(**options):
        return loop(2, 2, state_dir="a", **options), loop(8, 2, state_dir="b", **options)

    first, _ = in_threads(*programs())
    with pytest.warns(p2pfl_torrent.P2PFLWarning, match="All 4 rounds of this run are done"):
        again, _ = in_threads(*programs(bittorrent__linger=0))

    assert again == (0, 0, first[2])


# --- the same settings, the same run --------------------------------------------------------------

FORMS = {
    "file": str,
    "dictionary": lambda file: yaml.safe_load(Path(file).read_text()),
    "loaded": PeerConfig.load,
    "mapping": lambda file: PeerConfig.load(file).to_mapping(),
}


@pytest.mark.parametrize("mode", ["", "federate: {mode: swarm}"])
def test_every_form_of_the_settings_gives_the_same_run(mode):
    Path("swarm.yaml").write_text(f"peers: 1\nbittorrent: {{enable: false}}\n{mode}")
    expected = Peer("swarm.yaml", Counter()).config

    for form in FORMS.values():
        config = form("swarm.yaml")
        assert Peer(config, Counter()).config == expected
        assert join(Counter(), config=config, **QUIET).config == expected
        with attach(Counter(), config=config, num_samples=1, total_steps=24, **QUIET) as site:
            assert site.peer.config == expected.with_values(rounds=12)
            round_ends(site)

    assert (expected.chunk.frozen, expected.chunk.norm_policy) == ("compare", "auto")


@pytest.mark.parametrize(("given", "rounds"), [({}, 12), ({"rounds": 10}, 10)])
def test_the_file_of_init_gives_the_run_of_a_program_without_files(given, rounds):
    assert main(["init", *(f"--{key}={value}" for key, value in given.items()), "--yes"]) == 0

    written = PeerConfig.load("swarm.yaml").with_values(security__secret="")
    assert written == join(Counter(), **given, **QUIET).config
    alone = {"peers": 1, "bittorrent.enable": False}
    for config in (["swarm.yaml", alone], [given, alone]):
        with attach(Counter(), config=config, num_samples=1, total_steps=24, **QUIET) as site:
            assert len(round_ends(site)) == rounds


STEPS = 30


def with_frozen_base():
    model = nn.ParameterDict({"base": torch.ones(4), "weight": torch.zeros(4)})
    model["base"].requires_grad_(False)
    return model


def by_peer(address, on_address):
    model = with_frozen_base()
    with Peer(["swarm.yaml", {"address": address}], model, on_address=on_address) as peer:
        for _ in peer.rounds():
            model["weight"].data -= 3
            peer.exchange(1)
    return model["weight"].tolist()


def by_attach(address, on_address):
    model = with_frozen_base()
    options = QUIET | {"config": "swarm.yaml", "on_address": on_address}
    site = attach(model, address, num_samples=1, total_steps=STEPS, **options)
    for _ in range(STEPS):
        model["weight"].data -= 1
        site.step()
    return model["weight"].tolist()


def trainer_module():
    import lightning.pytorch as lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.base, self.weight = with_frozen_base().values()

        def forward(self, x):
            return {"loss": self.weight.sum()}

        def training_step(self, batch):
            return self(batch)

        def configure_optimizers(self):
            return torch.optim.SGD([self.weight], lr=1)

    return Module()


def by_lightning(address, on_address):
    import lightning.pytorch as lightning

    options = QUIET | {"address": address, "on_address": on_address, "num_samples": 1}
    trainer = lightning.Trainer(
        max_steps=STEPS, callbacks=[p2pfl_torrent.LightningCallback("swarm.yaml", **options)],
        accelerator="cpu", logger=False, enable_progress_bar=False, enable_checkpointing=False,
    )  # fmt: skip
    trainer.fit(model := trainer_module(), DataLoader([0] * 7))
    return model.weight.tolist()


def by_hugging_face(address, on_address):
    import transformers

    options = QUIET | {"address": address, "on_address": on_address, "num_samples": 1}
    callback = p2pfl_torrent.HuggingFaceCallback(PeerConfig.load("swarm.yaml"), **options)
    arguments = transformers.TrainingArguments(
        "out", max_steps=STEPS, optim="sgd", learning_rate=1, lr_scheduler_type="constant",
        max_grad_norm=0, use_cpu=True, save_strategy="no", disable_tqdm=True, report_to=[],
    )  # fmt: skip
    model = trainer_module()
    data = [{"x": 0}] * 7
    transformers.Trainer(model, arguments, train_dataset=data, callbacks=[callback]).train()
    return model.weight.tolist()


PROGRAMS = [by_peer, by_attach, by_lightning, by_hugging_face]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # the trainers' own
@pytest.mark.parametrize("first", PROGRAMS, ids=lambda program: program.__name__)
def test_all_entry_points_share_a_swarm_whichever_begins_it(first):
    pytest.importorskip("lightning.pytorch")
    assert pytest.importorskip("transformers").Trainer  # imports in threads would race
    Path("swarm.yaml").write_text(yaml.safe_dump({"peers": 4, **PATIENCE}))

    results = in_threads(first, *(each for each in PROGRAMS if each is not first))

    assert results == [[-STEPS] * 4] * 4


# --- BatchNorm ------------------------------------------------------------------------------------


def with_batch_norm(number, *, passes, renews=False, **keys):
    def program(address, on_address):
        model = unlike_sites.network()
        x, y = unlike_sites.samples(number)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        options = (
            QUIET | keys | {"on_address": on_address, "optimizer": optimizer if passes else None}
        )
        with join(model, address, rounds=3, config=PATIENCE, **options) as peer:
            for _ in peer.rounds():
                if renews:
                    optimizer = torch.optim.SGD(model.parameters(), 0.1)
                for _ in range(5):
                    optimizer.zero_grad()
                    cross_entropy(model(x), y).backward()
                    optimizer.step()
                report = peer.exchange(len(x))
        assert not optimizer._optimizer_step_pre_hooks
        return report.model_hash

    return program


@pytest.mark.filterwarnings("ignore:This site's statistics")
def test_batch_norm_is_corrected_without_a_key_or_an_optimizer():
    def run(**options):
        return in_threads(with_batch_norm(0, **options), with_batch_norm(1, **options))

    corrected = run(passes=True, chunk__norm_policy="restate")

    assert run(passes=False) == run(passes=False, renews=True) == corrected
    assert run(passes=False, chunk__norm_policy="average") != corrected


# --- stored runs ----------------------------------------------------------------------------------

FORMER = {
    "federate__mode": "swarm", "federate__join_timeout": 120, "chunk__frozen": "send",
    "chunk__norm_policy": "average",
}  # fmt: skip


def test_a_run_from_before_the_recorded_defaults_keeps_its_own():
    def start(**options):
        options |= ALONE | {"state_dir": "state"}
        return attach(with_frozen_base(), num_samples=1, total_steps=1000, **options)

    with pytest.raises(KeyboardInterrupt), start(rounds=10, **FORMER) as site:
        began_with = site.peer.config
        for _ in range(200):
            site.step()
        raise KeyboardInterrupt
    Path("state/defaults.json").unlink()
    genesis = load_genesis(Path("state"))

    site = start(steps_done=200)

    config = site.peer.config
    assert (config.federate, config.chunk) == (began_with.federate, began_with.chunk)
    assert round_ends(site) == list(range(300, 1001, 100))
    assert load_genesis(Path("state")) == genesis


def test_a_new_run_records_only_what_was_not_set():
    def config_of(**keys):
        with join(with_frozen_base(), state_dir="state", **ALONE, **keys) as peer:
            return peer.config.chunk

    assert config_of(chunk__norm_policy="average").norm_policy == "average"
    assert config_of().norm_policy == "auto"
    Path("state/defaults.json").write_text("damaged")
    assert config_of().frozen == "compare"


# --- secure sums ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::p2pfl_torrent.P2PFLWarning")
@pytest.mark.parametrize("order", [1, -1], ids=["large first", "small first"])
def test_with_secure_sums_both_sides_say_that_a_site_has_too_few_steps(order, tmp_path):
    keys = {
        "federate__secure_sums": True,
        "security__admission": "allowlist",
        "security__allow": identities(tmp_path, 3),
    }

    def site(number, steps):
        def program(address, on_address):
            options = QUIET | keys | {"on_address": on_address, "state_dir": tmp_path / f"{number}"}
            with pytest.raises(JoinError) as refused:
                attach(Counter(), address, num_samples=1, total_steps=steps, peers=3, **options,
                       federate__join_timeout=4)  # fmt: skip
            return str(refused.value)

        return program

    large, small = in_threads(*[site(1, 40), site(2, 4)][::order])[::order]

    assert "has 4 steps, but the swarm has 20 rounds" in small
    assert "or set rounds at every site" in large
