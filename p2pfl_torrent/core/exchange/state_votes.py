"""How a peer asks other members for their weights. ``core.model_votes`` judges the answers."""

from __future__ import annotations

MAX_EXTENSIONS = 100  # how many times its time-out a download of weights may take, if it progresses
FINAL_PATIENCE = 120.0  # seconds for which the final model may pause: two pieces at 9 kbit/s
ASK_PATIENCE = 10.0  # seconds to wait for a claim
