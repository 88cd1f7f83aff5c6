"""The signed record of a run: which members confirm which model after each round.

docs/specs/record.md specifies it. Read the modules in this order::

    entries      what a member signs, and the hash of the weights that can be exported
    record       a set of signed entries, with the limits on what others may add
    sync         the messages with which two members merge their records
    keeper       when a peer signs, and with whom it merges
    earlier_runs the records of the runs whose model this one continues
    history      which rounds led to a model, and whose updates they had
    record_file  the sealed file beside an exported model, and its verification
"""
