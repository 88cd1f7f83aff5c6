"""Records that a command of this package ends by SIGTERM or an error, which it catches."""

import threading

has_happened = threading.Event()
