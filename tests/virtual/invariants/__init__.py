"""What must hold at the end of a run.

Each invariant takes the ``Run``, and describes what is wrong with it. All are called for every
case. Each returns at once unless the run's facts meet its condition; none asks for a kind of case.
"""

from collections.abc import Iterator

from tests.virtual.invariants import deadlines, endings, health, shares, trainings
from tests.virtual.invariants.run import Run

ALWAYS = (
    endings.waits_are_explained,
    endings.nobody_fails,
    endings.nobody_is_blamed,
    endings.all_get_a_model,
    endings.exchanges_return_the_reported_model,
    endings.faults_have_fired,
    endings.privacy_counts_all_updates,
)
ONCE_ENDED = (
    endings.all_leave_with_one_model,
    endings.lost_sites_were_slow,
    endings.new_keys_stall_nobody,
    shares.trainings_count,
    shares.shares_add_up,
    shares.nothing_counts_twice,
    trainings.lost_trainings_are_reported,
    trainings.trainings_count_while_a_round_is_open,
    trainings.no_training_counts_twice,
    deadlines.one_model_again,
    deadlines.exchange_keeps_its_deadline,
    deadlines.timely_chunks_count,
    health.no_relay_is_used,
    health.nobody_idles,
    health.printed_limits_hold,
    health.reports_count_all,
    health.output_is_true,
)


def problems_of(run: Run) -> Iterator[str]:
    """Describe everything that a run has got wrong."""
    for invariant in (*ALWAYS, *ONCE_ENDED) if run.has_ended else ALWAYS:
        yield from invariant(run)
