"""The experiments: which methods are compared, on which tasks, and with which seeds."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from benchmarks.learning.pooled.site_training import Method

POOLED = Method("pooled")
ALONE = Method("alone", pooled_steps=True)
DEFAULT = Method()
NESTEROV = Method(rounds=20, momentum=0.5)
CORRECTED = Method(rounds=20, corrected=True)
PLAIN = Method(rounds=20, pooled_steps=True)
CORRECTED_POOLED_STEPS = replace(PLAIN, corrected=True)
EVERY_100_STEPS = Method(round_steps=100, restated=True, pooled_steps=True)
RECOMMENDED = replace(EVERY_100_STEPS, least_rounds=100)
SCALED = replace(RECOMMENDED, scaled=True)

LONG_TASKS = ("styles-long", "unet-long", "text-long", "flights", "probe-constant")
MAIN_TASKS = (
    *("resnet", "deep", "styles", "probe", "bank", "plays", "words"),
    *("images-unequal", "text", "pretrained-unequal"),
)
OTHER_TASKS = ("unet", "lora", "images", "text-unequal", "pretrained", "heart", "gan", "gan-unlike")
SMALL_TASKS = (
    *("images", "images-unequal", "text", "text-unequal"),
    *("pretrained", "pretrained-unequal", "heart"),
)
SEEDS = (100, 101, 102)  # the tasks were fixed with other seeds
UNSEEN_SEED = 103  # no choice of a setting has seen it
ADAM_SEEDS = (7201, 7202, 7203)  # the correction for Adam was designed with other seeds


@dataclass(frozen=True, slots=True)
class Experiment:
    """Methods to compare with pooled training.

    Attributes:
        baseline: the method whose distance from pooled training counts as 1.
        views: further rows, each a method and a key of ``score_tables.VIEWS``.
        has_mean: whether the tasks' scores are of one kind, so that their mean makes sense.
    """

    methods: Sequence[Method]
    seeds: Sequence[int] = (0, 1, 2)
    tasks: Sequence[str] = SMALL_TASKS
    baseline: Method = DEFAULT
    views: Sequence[tuple[Method, str]] = ()
    has_mean: bool = True

    @property
    def all_methods(self) -> tuple[Method, ...]:
        """Pooled training, the baseline, and the other methods."""
        return (POOLED, self.baseline, *self.methods)


EXPERIMENTS = {
    "lengths": Experiment(
        [EVERY_100_STEPS, replace(EVERY_100_STEPS, round_steps=25)],
        SEEDS[:1],
        LONG_TASKS,
        replace(EVERY_100_STEPS, round_steps=500),
    ),
    "long": Experiment(
        [replace(RECOMMENDED, feature="layers")],
        [UNSEEN_SEED],
        LONG_TASKS,
        RECOMMENDED,
        views=[(POOLED, "worst site"), (RECOMMENDED, "worst site")],
    ),
    "variants": Experiment(
        [
            replace(RECOMMENDED, feature="secure sums"),
            replace(RECOMMENDED, divided=True, momentum=0.5),
            replace(POOLED, divided=True),
        ],
        [UNSEEN_SEED],
        ("text-long", "flights"),
        RECOMMENDED,
    ),
    "rule": Experiment([RECOMMENDED, CORRECTED_POOLED_STEPS], SEEDS[:1], MAIN_TASKS, PLAIN),
    "adam": Experiment([SCALED], ADAM_SEEDS, ("probe", "probe-constant"), RECOMMENDED),
    "adam-others": Experiment(
        [SCALED],
        ADAM_SEEDS[:1],
        ("text", "words", "unet", "lora", "pretrained-unequal", "gan-unlike"),
        RECOMMENDED,
        has_mean=False,
    ),
    "corrections": Experiment(
        [CORRECTED, PLAIN, CORRECTED_POOLED_STEPS], SEEDS, MAIN_TASKS, NESTEROV
    ),
    "models": Experiment(
        [CORRECTED, PLAIN, CORRECTED_POOLED_STEPS], SEEDS, OTHER_TASKS, NESTEROV, has_mean=False
    ),
    "conditions": Experiment(
        [
            CORRECTED_POOLED_STEPS,
            *(replace(each, feature="kill") for each in (CORRECTED_POOLED_STEPS, PLAIN)),
            *(replace(each, feature="leaves") for each in (CORRECTED_POOLED_STEPS, PLAIN)),
        ],
        SEEDS[:1],
        ("unet", "lora", "pretrained-unequal"),
        PLAIN,
    ),
    "alone": Experiment(
        [RECOMMENDED],
        SEEDS[:1],
        MAIN_TASKS,
        ALONE,
        views=[(ALONE, "on all tests"), (RECOMMENDED, "tuned")],
    ),
    "smallest": Experiment(
        [],
        SEEDS,
        ("resnet", "bank", "plays", "words", "images-unequal"),
        CORRECTED_POOLED_STEPS,
        views=[
            (method, f"smallest site's {part}")
            for method in (POOLED, CORRECTED_POOLED_STEPS)
            for part in ("training", "test")
        ],
        has_mean=False,
    ),
    "momentum": Experiment(
        [CORRECTED, replace(NESTEROV, corrected=True)], SEEDS[:1], MAIN_TASKS, NESTEROV
    ),
    "study": Experiment(
        [
            Method(rounds=60, restated=True, pooled_steps=True, feature="fleet"),
            replace(CORRECTED_POOLED_STEPS, feature="fleet"),
            replace(CORRECTED_POOLED_STEPS, momentum=0.5, feature="fleet"),
            Method("alone"),
        ],
        SEEDS[:1],
        ("whole-resnet",),
        replace(PLAIN, feature="fleet"),
        views=[(Method("alone"), "on all tests")],
    ),
    "remedies": Experiment(
        [replace(CORRECTED_POOLED_STEPS, rounds=60), replace(CORRECTED_POOLED_STEPS, momentum=0.5)],
        SEEDS[:1],
        ("whole-resnet",),
        CORRECTED_POOLED_STEPS,
    ),
    "choose": Experiment(
        [
            *(Method(rounds=r, momentum=m) for r in (20, 50, 100) for m in (0.5, 0.7, 0.8)),
            *(Method(rounds=r, momentum=0.5, rate=2.0) for r in (20, 50)),
        ],
        seeds=(10, 11),
    ),
    "report": Experiment(
        [Method("alone"), NESTEROV, replace(NESTEROV, longer=3)], views=[(NESTEROV, "tuned")]
    ),
    "closest": Experiment([Method(rounds=100, momentum=0.7)]),
    "short": Experiment([replace(each, rounds=5) for each in (DEFAULT, NESTEROV)]),
    "secure": Experiment([replace(NESTEROV, feature="secure sums")]),
    "layers": Experiment([replace(NESTEROV, feature="layers")]),
    "sampling": Experiment([replace(each, feature="sampling") for each in (DEFAULT, NESTEROV)]),
    "noise": Experiment(
        [replace(each, feature="noise") for each in (DEFAULT, NESTEROV)],
        tasks=("text", "pretrained", "heart"),  # noise ignores sizes, and BatchNorm must stay local
    ),
}
