"""Words the peer's advice for programs that do not call ``exchange`` themselves."""

from dataclasses import replace

from p2pfl_torrent.core.program.advice import FOR_ROUNDS, Advice
from p2pfl_torrent.core.program.step_plan import StepPlan

FOR_FLOWER = Advice(
    lengthen_training="",
    share_metric="Let the app's training return it as a metric",
    report_work="make its rounds shorter",
    leave_for_good="",
)


def advice_for_loop(plan: StepPlan, *, has_total: bool, joins: bool) -> Advice:
    """Return the phrases for a loop with `attach`.

    Args:
        has_total: whether the program passes ``total_steps``. If not, its steps follow the rounds.
        joins: whether `attach` has joined the swarm, so that the program has no ``with`` block.
    """
    advice = Advice(
        share_metric=(
            "Pass it to site.share_metrics right after a round, or a training loss to site.step; "
            "the scores of evaluate= are not shared"
        ),
        report_work="call site.peer.progress now and then",
        stop_between_rounds="leave the loop only if site.is_between_rounds",
        after_leaving="after site.close()" if joins else FOR_ROUNDS.after_leaving,
        leave_for_good=" To leave for good instead, call site.close() before sys.exit().",
    )
    if not has_total:
        return advice
    return replace(
        advice,
        add_round=(
            "with one more round, with total_steps raised by the steps of a round (to "
            f"{plan.with_added_round().total} at this site)"
        ),
        lengthen_training=", along with total_steps",
    )


def advice_for_trainer(share_metric: str, *, joins: bool) -> Advice:
    """Return the phrases for a callback.

    Args:
        share_metric: how this trainer comes to have a metric.
        joins: whether the callback has joined the swarm, so that the program has no ``with`` block.
    """
    return Advice(
        add_round="with one more round, with the trainer's length raised by the steps of a round",
        lengthen_training=", along with the trainer's epochs or max_steps",
        share_metric=f"{share_metric}; the scores of evaluate= are not shared",
        report_work="call callback.peer.progress now and then",
        stop_between_rounds="stop the trainer only at the end of a round",
        after_leaving="after the trainer has ended" if joins else FOR_ROUNDS.after_leaving,
        leave_for_good="",
    )
