"""Compiled replacements for the kernels of ``core.model.kernels``: the extra ``kernels``.

| Module | Its job |
| --- | --- |
| ``loops`` | the source of the compiled loops |
| ``compiler`` | the program that compiles them with numba, in a process of its own |
| ``cache`` | keeps its output |
| ``machine_code`` | makes that output callable, with llvmlite |
| ``replacements`` | calls the loops in place of the kernels |
| ``loading`` | does all this for a peer, and checks the bits |
| ``savings`` | estimates what a site without the extra would gain by it |

A peer never imports numba, which would take seconds with Python's lock held, and 130 MB.
"""
