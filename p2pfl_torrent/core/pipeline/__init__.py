"""The round: what happens to trained weights until the next round can start.

::

    change -> protect -> encode -> route -> combine -> encode the average -> step -> settle

    round_exchange     one round, from the user's call to its report; start reading here
    overlapped_rounds  change: trains the next round during the exchange
    update_publisher   protect and encode: noise, masks, the codec; then signs the update
    round_merger       combine and step: averages what the route has delivered
    jobs, masked_jobs  combine and encode the average, for the chunks that this peer leads
    settle             keeps what of this peer's update has not counted
    plan               what the swarm's settings mean for these stages
    context            what the stages need from a real or simulated peer

Real peers, the fault simulation and the learning experiments all run this code.
"""
