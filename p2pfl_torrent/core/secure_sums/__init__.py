"""Secure sums: masks that hide each update of mode ``reduce``, and cancel in the sum.

This is the protocol of Bonawitz et al. (CCS 2017) against an active adversary, run once for each
chunk and round. The chunk's lead takes the place of the server. docs/specs/secure-sums.md specifies
it. Review the modules in this order::

    sum_member      what a member signs and reveals; privacy rests on this
    masks           keys, seeds and masks
    secret_sharing  Shamir's scheme
    masked_files    an owner masks its chunks; a lead removes the masks from their sum
    fixed_point     changes of weights as 32-bit words
    sum_group       the members and the thresholds
    sum_messages    the messages and their encoding
    opening         a lead collects signatures and shares
    pairing         finds the partners to mask with
    sum_machine     runs the pairing and the openings of one peer
    secure_rounds   the steps that a peer takes in a round, and how long it waits

The code is not constant in time, and does not wipe memory.
"""
