"""The invariants of a ``Picker``."""

import functools

from p2pfl_torrent.core.transfer.messages import REQUEST_NUMBERS
from p2pfl_torrent.core.transfer.picker import Picker


def check_picker(picker: Picker) -> None:
    """Assert that a picker's counters and indexes agree with each other."""
    remembered, picker._rate_summary = picker._summarize_rates(), None
    assert remembered == picker._summarize_rates()
    for peer, holder in picker._holders.items():
        pipeline = holder.pipeline
        assert pipeline.in_flight == sum(r.size for r in pipeline.open.values())
        assert sum(n < REQUEST_NUMBERS for n in pipeline.open) <= picker._policy.active_requests
        assert not pipeline.open.keys() & pipeline.abandoned.keys()
        assert pipeline.expired <= pipeline.abandoned.keys()
        for request in pipeline.open.values():
            partial = picker._missing.partial[request.key]
            for block in request.blocks:
                assert (peer, request.number) in partial.requested[block]
        assert holder.num_useful == sum(
            picker._missing.needs((update, chunk))
            for update, chunks in holder.has.items()
            for chunk in chunks
        )
        picker._order.validate(
            holder.heaps, holder.has, functools.partial(picker._can_begin, holder)
        )
    picker._missing.validate(2 * picker._policy.endgame_holders)
    for key, partial in picker._missing.partial.items():
        for requesters in partial.requested.values():
            for peer, number in requesters:
                assert picker._holders[peer].pipeline.open[number].key == key
    for update, known in picker._missing.updates.items():
        for chunk in known.manifest.listed_files:
            count = known.holders[chunk]
            assert count == sum(h.holds((update, chunk)) for h in picker._holders.values())
