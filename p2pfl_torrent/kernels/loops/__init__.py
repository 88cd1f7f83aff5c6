"""The loops that ``compiler`` turns into C functions: the public functions of ``MODULES``.

An array is only an address here, so ``replacements`` must check its size. A loop cannot allocate
or raise. It must round as the NumPy code does: the same operations on the same types, and sums in
the same order. Inner loops choose between values instead of branching, so that the compiler can
use vector instructions.
"""

from p2pfl_torrent.kernels.loops import half_precision, layers, means, ordered_sums

MODULES = (half_precision, layers, means, ordered_sums)
