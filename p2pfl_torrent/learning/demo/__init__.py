"""The data, models and training of the commands ``demo``, ``join`` and ``doctor``.

This module imports nothing, so that `datasets` and `partition` can be used without torch.
"""
