"""Tells from a score's name whether it should be high or low."""

from __future__ import annotations

import re

LOW = re.compile(r"\w*(loss|error)|err|r?mse|mae|mape|nll|perplexity|ppl|[wc]er|brier|ece|hd95")
HIGH = re.compile(
    r"acc(uracy)?\d*|au(ro|pr)?c|f1|dice|m?iou|m?ap|r2|precision|recall|sensitivity|specificity"
    r"|kappa|mcc|bleu|rouge\w*|psnr|ssim|top\d+"
)


def direction(score: str) -> int:
    """Return 1 if a higher score is better, -1 if a lower one is, and 0 if that is not known."""
    words = re.findall(r"[a-z0-9]+", score.lower())
    if {"neg", "negative"}.intersection(words):
        return 0
    return -1 if any(map(LOW.fullmatch, words)) else int(any(map(HIGH.fullmatch, words)))
