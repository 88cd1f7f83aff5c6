"""Gives the peers of a test the same keys in every run.

PeerIds decide who leads a chunk, who dials and who is drawn, so a failure may need certain keys.
"""

import os
import random
import secrets
from types import SimpleNamespace

from p2pfl_torrent.config import swarm_secret
from p2pfl_torrent.overlay import identity

_generator = random.Random()
_secret_generator = random.Random()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_generator.seed)  # or it would repeat its parent's keys
    os.register_at_fork(after_in_child=_secret_generator.seed)


def seed_keys(seed: str) -> None:
    """Derive all new identities and secrets of this process from a seed."""
    _generator.seed(seed)
    identity.secrets = SimpleNamespace(
        token_bytes=_generator.randbytes, token_hex=secrets.token_hex
    )
    _secret_generator.seed(f"secret {seed}")
    swarm_secret.secrets = SimpleNamespace(token_bytes=_secret_generator.randbytes)


def seed_for_program() -> str:
    """Return the seed for a program that the current test starts."""
    return _generator.randbytes(16).hex()
