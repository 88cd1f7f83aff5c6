"""Importing this hides all earlier imports from the garbage collector. A fork server does so last.

Otherwise each fork's first full collection would search them, and so copy their memory.
"""

import gc

gc.freeze()
