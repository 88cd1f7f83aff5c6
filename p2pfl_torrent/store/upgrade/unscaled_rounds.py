"""``<state>/unscaled.json``: the last round whose averages have no line scales.

Only a run from before 0.4 has such rounds. After a restart, a new lead may average a chunk again
before it learns of the stored signatures. Unless it gets the same bytes, two averages are
confirmed. So a round that was open at the upgrade ends as it began.
"""

from dataclasses import replace
from pathlib import Path
from typing import Literal

import msgspec

from p2pfl_torrent.core.decoding import MALFORMED
from p2pfl_torrent.core.terms.run_rules import RunRules
from p2pfl_torrent.store.checked_files import read_checked_json, save_checked_json
from p2pfl_torrent.store.update_store import Store
from p2pfl_torrent.store.upgrade.defaults import records_defaults

FILE = "unscaled.json"


class _UnscaledRounds(msgspec.Struct):
    version: Literal[1]
    last: int


def with_unscaled_rounds(rules: RunRules, state_dir: Path, store: Store) -> RunRules:
    """Return the rules with that round. It is saved at the first start after the upgrade.

    Raises:
        StoreError: the disk is full or fails.
    """
    if records_defaults(state_dir):
        return rules
    try:
        last = read_checked_json(state_dir / FILE, _UnscaledRounds).last
    except (OSError, ValueError, *MALFORMED):
        last = max((manifest.round for manifest in store.manifests()), default=0)
        save_checked_json(state_dir / FILE, _UnscaledRounds(1, last))
    return replace(rules, unscaled_rounds=last)
