"""The mode ``reduce``: each chunk is averaged by one member, and all others fetch the average.

The way of a chunk (docs/specs/reduce.md):

1. ``committees``: four members are responsible for it. The first of them is its *lead*.
2. ``duties``: the lead fetches this chunk of every update, and signs the average.
3. ``check_sums``: the next member checks the average, and signs it too.
4. ``tally``: two signatures *confirm* an average. Every peer then fetches it.
5. ``round_result``: the round's seal names the average that goes into the model.

If a member dies, is silent or signs a wrong average, the next one of the committee does its work.
``committee_route`` connects these parts with the transfer, and ``jobs`` does the arithmetic.
Large swarms do all this twice, in groups and then between them: see ``group_route``.
"""
