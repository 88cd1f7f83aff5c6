"""Decides what a round computes: what happens to trained weights until the next one starts.

::

    overlap -> protect -> encode -> route -> combine -> encode the average -> step -> carry over

    round_runner       one round, from the user's call to its report; start reading here
    overlapped_rounds  trains the next round during the exchange
    delayed_average    adds that training to the round's average
    update_maker       protect: clips and adds noise; then has the update encoded, and signs it
    encoders           encode: makes the files of an update, with the codec or with masks
    chunk_sources      which versions of each chunk are averaged, and with what weights
    round_merger       combine and step: averages what the route has delivered
    early_merge        merges averages into the checkpoint while others are on their way
    carry_over         carries changes that missed the average into the next update
    arithmetic_check   checks that this machine computes the same bits as all others
    arithmetic_faults  reports another result than the other members have got from a seal
    reports            the report of a round
    plan               what the swarm's settings mean for these stages
    context            what the stages need from a real or simulated peer

Real peers, the fault simulation and the learning experiments all run this code.
"""
