"""Brings a run that an earlier release has stored into today's form, as its directory is opened.

The modules, in the order in which a starting peer needs them::

    defaults         the values of the keys that the run began with, and has not recorded
    model_rules      how the run describes its model
    format_2         rewrites a run of the mode ``reduce`` that had two exchanges in each round
    unscaled_rounds  the rounds whose averages have no line scales
    remainder        what the run has left unsent

What cannot be rewritten, because all members must keep it until the run ends, becomes one of the
``RunRules``. Changes to the tables of ``chunks.sqlite`` are in ``store.migrations``.
"""
