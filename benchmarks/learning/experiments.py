"""The experiments: which conditions are compared, and what varies."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from benchmarks.learning.experiment_run import Condition
from benchmarks.learning.task_learner import ROTATIONS, SAMPLED

METHODS = (  # more conditions use the first two
    "change",
    "fisher",
    SAMPLED,
    "snip",
    "magnitude",
    "delta",
    "l2_norm",
)


@dataclass(frozen=True, slots=True)
class Experiment:
    """Conditions to compare.

    Attributes:
        varied: fields in which the conditions differ, for the table.
        baseline: the condition that the others are compared with, if ``within`` is equal.
        within: fields that divide the conditions into groups.
        is_detailed: whether the table also has the loss, the rare labels and the depths.
    """

    what: str
    conditions: Sequence[Condition]
    varied: Sequence[str]
    baseline: Condition
    within: Sequence[str] = ()
    is_detailed: bool = False


def importance() -> Experiment:
    """Which chunks to send first, if the deadline cuts rounds short."""
    first = Condition(mode="independent", selection="importance")
    random = replace(first, order="random", selection="random", fill="renormalise")
    best = [replace(first, order=order) for order in ("change", "fisher")]
    brief = [random, replace(random, fill="last"), *best]
    brief += [replace(policy, fill_decay=0.5) for policy in best]
    usual = [*brief, replace(best[1], fill="renormalise")]
    wide = [replace(first, order=order) for order in (*ROTATIONS, *METHODS[2:])]
    wide += [replace(policy, ages=False, fill="renormalise") for policy in best]
    by_fraction = {0.1: [*usual, *wide], 0.2: [*usual, *wide], 0.4: usual, 0.7: brief}
    return Experiment(
        what="which chunks first, by the share of the bytes that the deadline lets through",
        conditions=[replace(p, fraction=f) for f, chosen in by_fraction.items() for p in chosen],
        varied=("fraction", "order", "ages", "fill", "fill_decay"),
        baseline=random,
        within=("fraction",),
    )


def importance_text() -> Experiment:
    """The same for a Transformer, with the policies that are best or simplest."""
    first = Condition(task="text", mode="independent", selection="importance")
    random = replace(first, order="random", selection="random", fill="renormalise")
    policies = [random, replace(random, fill="last")]
    policies += [replace(first, order=order) for order in ("change", "fisher", "snip")]
    policies += [replace(first, order=order, fill_decay=0.5) for order in ("change", "fisher")]
    policies.append(replace(first, order="fisher", fill="renormalise"))
    return Experiment(
        what="which chunks first, for a small Transformer",
        conditions=[replace(p, fraction=f) for f in (0.1, 0.2, 0.4) for p in policies],
        varied=("fraction", "order", "fill", "fill_decay"),
        baseline=random,
        within=("fraction",),
    )


WHOLE = Condition(rounds=15)
INDEPENDENT = replace(WHOLE, mode="independent")
FILLS = (
    *(replace(INDEPENDENT, fill=fill) for fill in ("last", "renormalise", "round_start")),
    replace(INDEPENDENT, fill_decay=0.5),
)
CLEAN = Condition(rounds=10, scheme="iid")
PLAIN_CHUNKS = Condition(rounds=15, chunks=9)  # of 8 KiB, the default for such a small model
ONE_SLOW = Condition(rounds=15, slow=0.2, patient=True)
TEXT = Condition(task="text")
WAITING = Condition(rounds=15, patient=True)
DRIFTING = Condition(rounds=15, scheme="dirichlet(0.1)", plain_lr=0.05)
"""Uses plain SGD with a learning rate of 0.05: with 0.1, SCAFFOLD diverged after seven rounds on
seed 0. Server learning rates are above the default, which is meant for more rounds. In one run
each, 0.03 learned about as fast as FedAvg (0.1 for Adagrad, whose rate decreases by itself)."""

REAL_MODEL = Condition(task="digits", scheme="iid", peers=3, rounds=3)
REAL_MODEL_SGD = replace(REAL_MODEL, plain_lr=0.01)  # SCAFFOLD needs plain SGD
SETTINGS = (
    REAL_MODEL,
    *(replace(REAL_MODEL, compression=codec) for codec in ("fp16", "bf16", "int8")),
    replace(REAL_MODEL, compression="int8", delta=True),
    replace(REAL_MODEL, compression="topk", topk_share=0.1),
    replace(REAL_MODEL, mode="reduce"),
    replace(REAL_MODEL, mode="reduce", compression="int8"),
    replace(REAL_MODEL, fraction=0.7),
    replace(REAL_MODEL, aggregator="fedprox", proximal=0.01),
    *(
        replace(REAL_MODEL, aggregator=rule)
        for rule in ("fedmedian", "trimmed_mean", "krum", "multi_krum")
    ),
    *(replace(REAL_MODEL, aggregator=rule) for rule in ("fedadam", "fedyogi", "fedadagrad")),
    replace(REAL_MODEL, clip_norm=3.0),
    REAL_MODEL_SGD,
    replace(REAL_MODEL_SGD, aggregator="scaffold"),
)

REDUCED = Condition(rounds=15, mode="reduce", chunks=4, patient=True)
"""Has few chunks: in a model this small, each adds 0.1 % of the bytes to an update's layers."""

DEVICES = replace(REDUCED, peers=9, links="devices", training=0.0)
CODINGS = (
    DEVICES,
    replace(DEVICES, compression="int8"),
    *(replace(DEVICES, compression="progressive", progressive_share=s) for s in (0.0, 0.1, 0.01)),
)
RARE = replace(REDUCED, scheme="rare")  # everything arrives
RARE_CASES = (RARE, replace(RARE, overlap=True), replace(RARE, peers=3), replace(RARE, peers=30))
RARE_LAYERS = replace(RARE, compression="progressive", links="unequal")
PRETRAINED = replace(REDUCED, task="digits", scheme="iid", peers=3, rounds=10, chunks=24)
HUNDRED = replace(DEVICES, peers=100, topology="groups", chunks=9)  # as auto cuts this model
SAMPLING = replace(REDUCED, peers=100, sample=10, rounds=20)
PUBLISHED = replace(REDUCED, task="mnist_lenet", scheme="dirichlet(0.5)", rounds=50)
"""Flower's baseline niid_bench reports 98.89 % for FedAvg in this setting."""

EXPERIMENTS = {
    "importance": importance(),
    "importance-text": importance_text(),
    "seals": Experiment(
        what="one sealed model, or what each peer has at its own deadline",
        conditions=[
            replace(way, fraction=fraction)
            for fraction in (0.7, 0.4, 0.2)
            for way in (WHOLE, replace(INDEPENDENT, fill_decay=0.7))
        ],
        varied=("fraction", "mode"),
        baseline=WHOLE,
        within=("fraction",),
    ),
    "fills": Experiment(
        what="what replaces a chunk that has not arrived",
        conditions=[WHOLE, *(replace(r, fraction=f) for f in (0.7, 0.4, 0.2) for r in FILLS)],
        varied=("fraction", "fill", "fill_decay"),
        baseline=WHOLE,
    ),
    "churn": Experiment(
        what="30% of the peers killed at random in each round, and restarted half a minute later",
        conditions=[WHOLE, replace(WHOLE, killed=0.3)],
        varied=("killed",),
        baseline=WHOLE,
    ),
    "attackers": Experiment(
        what="a fifth of the peers send reversed updates, five times as large",
        conditions=[
            replace(CLEAN, scheme=scheme, aggregator=rule, attackers=share)
            for scheme in ("iid", "dirichlet(0.3)")
            for rule in ("fedavg", "fedmedian", "trimmed_mean", "multi_krum")
            for share in (0.0, 0.2)
        ],
        varied=("scheme", "aggregator", "attackers"),
        baseline=CLEAN,
        within=("scheme",),
    ),
    "compression": Experiment(
        what="codecs of the chunks: bytes and accuracy",
        conditions=[
            *(replace(PLAIN_CHUNKS, compression=c) for c in ("none", "fp16", "bf16", "int8")),
            replace(PLAIN_CHUNKS, compression="int8", delta=True),
            *(replace(PLAIN_CHUNKS, compression="topk", topk_share=s) for s in (0.1, 0.03)),
        ],
        varied=("compression", "delta", "topk_share"),
        baseline=PLAIN_CHUNKS,
    ),
    "modes": Experiment(
        what="exchange modes, if every fifth link is ten times slower and all peers are waited for",
        conditions=[
            ONE_SLOW,
            replace(ONE_SLOW, mode="reduce"),
            *(replace(ONE_SLOW, mode="neighbour", topology=t) for t in ("mesh", "ring")),
            *(replace(ONE_SLOW, mode="fragment", fragment_share=s) for s in (0.33, 0.15)),
        ],
        varied=("mode", "topology", "fragment_share"),
        baseline=ONE_SLOW,
    ),
    "stragglers": Experiment(
        what="a deadline or waiting for all, with slow links or slow training",
        conditions=[
            replace(WAITING, patient=patient, slow=slow, lagging=lagging)
            for slow, lagging in ((0.0, 0.0), (0.2, 0.0), (0.0, 0.2))
            for patient in (True, False)
        ],
        varied=("slow", "lagging", "patient"),
        baseline=WAITING,
        within=("slow", "lagging"),
    ),
    "overlap": Experiment(
        what="exchange after training, or while the next round is trained",
        conditions=[WHOLE, replace(WHOLE, overlap=True)],
        varied=("overlap",),
        baseline=WHOLE,
    ),
    "drift": Experiment(
        what="methods against drift, with data cut by Dirichlet(0.1) and plain SGD",
        conditions=[
            DRIFTING,
            replace(DRIFTING, aggregator="fedprox", proximal=0.1),
            replace(DRIFTING, aggregator="scaffold"),
            replace(DRIFTING, aggregator="fedadam", server_lr=0.03),
            replace(DRIFTING, aggregator="fedyogi", server_lr=0.03),
            replace(DRIFTING, aggregator="fedadagrad", server_lr=0.1),
        ],
        varied=("aggregator", "proximal", "server_lr"),
        baseline=DRIFTING,
    ),
    "nesterov": Experiment(
        what="an outer step with Nesterov momentum, for a small Transformer",
        conditions=[
            TEXT,
            replace(TEXT, aggregator="nesterov", server_lr=1.0, server_beta1=0.5),
            replace(TEXT, aggregator="nesterov", server_lr=0.7, server_beta1=0.9),
        ],
        varied=("aggregator", "server_lr", "server_beta1"),
        baseline=TEXT,
    ),
    "progressive": Experiment(
        what="progressive updates on the links of nine devices, beside exact ones and int8",
        conditions=[*CODINGS, *(replace(coding, task="text", rounds=20) for coding in CODINGS)],
        varied=("task", "compression", "progressive_share"),
        baseline=DEVICES,
        within=("task", "rounds"),
        is_detailed=True,
    ),
    "progressive-rare": Experiment(
        what="progressive updates, if only the peers with the slowest links have the digits 7 to 9",
        conditions=[
            *RARE_CASES,
            *(replace(RARE_LAYERS, peers=case.peers, overlap=case.overlap) for case in RARE_CASES),
            replace(RARE_LAYERS, changing=True),
            *(replace(RARE_LAYERS, chunks=9, order=order) for order in ("change", "random")),
        ],
        varied=("peers", "overlap", "compression", "changing", "chunks", "order"),
        baseline=RARE,
        within=("peers", "overlap"),
        is_detailed=True,
    ),
    "progressive-hundred": Experiment(
        what="progressive updates of 100 devices in groups, as the mode auto chooses them",
        conditions=[HUNDRED, replace(HUNDRED, compression="progressive")],
        varied=("compression",),
        baseline=HUNDRED,
    ),
    "progressive-pretrained": Experiment(
        what="progressive updates of a pretrained ResNet-18",
        conditions=[
            PRETRAINED,
            replace(PRETRAINED, compression="progressive", progressive_share=0.1),
        ],
        varied=("compression",),
        baseline=PRETRAINED,
        is_detailed=True,
    ),
    "sampling": Experiment(
        what="100 peers, of which 10 train in a round",
        conditions=[SAMPLING, replace(SAMPLING, compression="progressive", progressive_share=0.1)],
        varied=("compression",),
        baseline=SAMPLING,
    ),
    "published": Experiment(
        what="all of MNIST as in Flower's baseline, which takes hours",
        conditions=[
            PUBLISHED,
            replace(PUBLISHED, compression="progressive", progressive_share=0.1),
        ],
        varied=("compression",),
        baseline=PUBLISHED,
    ),
    "settings": Experiment(
        what="every codec and aggregator, for a ResNet-18 and a small Transformer",
        conditions=[replace(way, task=task) for task in ("digits", "text") for way in SETTINGS],
        varied=(
            *("task", "compression", "delta", "fraction", "aggregator", "clip_norm"),
            *("plain_lr", "mode"),
        ),
        baseline=REAL_MODEL,
        within=("task", "plain_lr"),
    ),
}
