"""Cases that seeds have drawn, and that have found a fault. They stay when the drawing changes."""

from tests.virtual.cases import PATIENCE, SHORT_PATIENCE, Case, Fault
from tests.virtual.deadline_cases import DELTA, TOPK, SlowLink, deadline_case

SWARM = {"federate.mode": "swarm", PATIENCE: 600}

FOUND = {
    "too few remain, and the other is lost during the wait": Case(
        (3.1, 2.8, 3.7), program="trainer", seed=2022,
        faults=(Fault("outage", 0, 1, "waiting", 0.173, 68.8),
                Fault("early end", 1, 1, "training", 0, 0)),
        settings={"federate.secure_sums": True, "federate.absence_timeout": 0},
    ),
    "Ctrl-C after the last round": Case(
        (1.6, 1.3, 3.2), 2, uses_init=False, settings=SWARM, seed=1254,
        faults=(Fault("error", 2, 2, "training", 2.451, 12.1),
                Fault("interrupt", 2, 2, "transfer", 0.031, 87.8)),
    ),
    "an outage outlasts the stay of the others": Case(
        (9.9, 4.8, 8.0), 3, uses_init=False, settings=SWARM, seed=1417,
        faults=(Fault("error", 1, 2, "training", 3.948, 5.5),
                Fault("kill", 0, 1, "transfer", 0.18, 26.0),
                Fault("outage", 2, 3, "waiting", 0.883, 26.4)),
    ),
    "a site that is killed in round 1 misses the end": Case(
        (1.0, 3.3, 1.0), 2, uses_init=False, settings={PATIENCE: 0},
        faults=(Fault("kill", 0, 1, "training", 0.551, 46.6),),
    ),
    "the farewell of the finished partner arrives after an outage": Case(
        (3, 1), 1, uses_init=False, settings=SWARM, values=40_000,
        faults=(Fault("outage", 1, 1, "waiting", 1, 26),),
    ),
    "a site without weights misses the end": Case(
        (1, 1, 1), 2, settings={"federate.train_timeout": 4, "bittorrent.timeout": 30},
        faults=(Fault("lost weights", 2, 2, "training", 0.5, 40),),
    ),
    "a short outage holds up the first layers": Case(
        (3.5, 1.7, 2.0), 2, program="attach", values=4096, longest_job=0.2, seed=2173,
        faults=(Fault("outage", 1, 1, "training", 0.112, 3.8),),
        settings={"federate.aggregator": "nesterov", "federate.drift_correction": "auto"},
    ),
    "with overlap, a trainer has all its steps while round 1 is open": Case(
        (2.1, 2.7), uses_init=False, program="trainer", calls_sum=True, longest_job=0.2, seed=2187,
        faults=(Fault("kill", 1, 1, "transfer", 0.036, 4.9),
                Fault("gone", 1, 1, "waiting", 0.092, 0)),
        settings={"federate.overlap": True, PATIENCE: 600}, go_on_after=20,
    ),
    "with overlap, one call of a restarted site waits in two rounds": Case(
        (2.0, 2.3, 75.0), 2, uses_init=False, program="attach", longest_job=0.2, seed=82101,
        faults=(Fault("kill", 0, 2, "training", 0.919, 11.5),), held_share=0.015,
        settings={"federate.overlap": True, "federate.drift_correction": "auto"},
    ),
    "a site without a state directory is left alone": Case(
        (2, 2), 3, uses_init=False, program="attach", settings={PATIENCE: 600}, go_on_after=20,
        faults=(Fault("interrupt", 1, 1, "training", 1, 1, has_new_key=True),
                Fault("gone", 0, 3, "training", 1, 0)),
    ),
    "with overlap, go-on ends the wait of a loop that has ended early": Case(
        (2.2, 1.3), 4, uses_init=False, program="attach", go_on_after=20, seed=1019,
        longest_job=0.2,
        faults=(Fault("freeze", 1, 1, "waiting", 0.203, 38.2),
                Fault("early end", 1, 2, "training", 0, 0)),
        settings={"federate.overlap": True, PATIENCE: 600},
    ),
    **{
        f"with overlap, the partner stays away while a site {activity}": Case(
            (2.2, training), 3, hidden=(0,), program="own count", calls_sum=calls_sum, seed=91020,
            faults=(Fault("kill", 0, 2, "transfer", 0.056, 112.5),), held_share=0.0102,
            settings={"federate.overlap": True, "federate.drift_correction": "off"}
            | SHORT_PATIENCE,
        )
        for activity, training, calls_sum in (("waits in a sum", 4.7, True), ("trains", 40, False))
    },
    **{
        f"with overlap, {program} restarts after it has published": Case(
            (5.6, 6.3, 3.6), 3, uses_init=False, program=program, longest_job=0.2, seed=2160,
            faults=(Fault("error", 0, 3, "training", 1.36, 182.2),),
            settings={"federate.overlap": True, PATIENCE: 600},
        )
        for program in ("attach", "trainer")
    },
}  # fmt: skip

INT8 = {"chunk.compression": "int8"}
EXACT = {"chunk.compression": "none"}


def _drawn(seed, sites, topology, timeout, fill, codec, spare, *slow_links):
    settings = {"topology.type": topology, "bittorrent.timeout": timeout, "bittorrent.fill": fill}
    return seed, deadline_case(sites, slow_links, settings | codec, spare=spare, seed=seed)


# By seed, and as ``draw_deadline_case`` returns them: without holds, the mode and slow machines.
FOUND_AT_DEADLINES = dict([
    _drawn(16, 4, "ring", 10, "last", EXACT, 3, SlowLink(2, 1000, 1, 1)),
    _drawn(134, 3, "tree", 4, "renormalise", TOPK, 3, SlowLink(0, 1000, 1, None)),
    _drawn(7009, 3, "ring", 10, "last", INT8, 3, SlowLink(1, 1000, 2, 2)),
    _drawn(7013, 5, "tree", 10, "recycle", {}, 3, SlowLink(4, 8000, 2, None)),
    _drawn(7150, 3, "ring", 4, "recycle", EXACT, 3, SlowLink(0, 2000, 2, 2)),
    _drawn(92079, 4, "tree", 4, "round_start", INT8, 30, SlowLink(0, 1000, 2, None)),
    _drawn(141005, 3, "ring", 6, "round_start", {}, 30, SlowLink(1, 8000, 1, None)),
    _drawn(141031, 3, "mesh", 10, "renormalise", DELTA, 3, SlowLink(1, 2000, 1, None)),
    _drawn(141071, 3, "ring", 4, "recycle", INT8, 30, SlowLink(0, 1000, 1, None)),
    _drawn(150025, 3, "mesh", 4, "recycle", INT8, 3, SlowLink(0, 8000, 1, 1)),
    _drawn(160009, 8, "ring", 6, "round_start", {}, 3,
           SlowLink(3, 2000, 1, None), SlowLink(2, 4000, 1, None)),
    _drawn(171004, 3, "mesh", 4, "recycle", DELTA, 3, SlowLink(2, 8000, 1, 1)),
    _drawn(171008, 6, "tree", 10, "recycle", INT8, 30,
           SlowLink(1, 1000, 1, 1), SlowLink(5, 4000, 1, 1)),
    _drawn(181009, 2, "full", 4, "last", DELTA, 3, SlowLink(1, 2000, 2, None)),
])  # fmt: skip
