"""The model of a run, from which every display is drawn (docs/adr/displays.md).

Only this package reads the types of events. It uses no files and no clock: times are arguments.
``RunHistory`` takes one event at a time, and ``findings`` puts it into sentences.
"""
