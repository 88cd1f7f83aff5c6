"""The keys of the peers that ``demo``, ``run`` and the testnet start.

Graphs, groups, samples and leads are drawn from the swarm's seed and the PeerIds. A seed therefore
repeats them only if each peer has the same key in every run. These peers may hold real data, so
their keys are derived from a secret of the user, and not from the seed.
"""

import hmac
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.overlay.identity import Identity, IdentityError
from p2pfl_torrent.peer.peer_identity import identity_of
from p2pfl_torrent.system.files import command_to_make_private
from p2pfl_torrent.system.user_directory import created_for_user, user_directory

SECRET_FILE = "rehearsal.key"


@dataclass(frozen=True, slots=True)
class RehearsalKeys:
    """A key for each peer's number.

    Attributes:
        secret: from which the keys are derived. No peer uses it as its key.
        warning: says why later runs will have other keys; "" if they will have these.
    """

    secret: Identity
    warning: str = ""

    @classmethod
    def load(cls) -> RehearsalKeys:
        """Return this user's keys, or new ones with a warning if no secret can be stored."""
        try:
            file = user_directory() / SECRET_FILE
            with created_for_user(file):
                return cls(Identity.load_or_create(file))
        except (OSError, IdentityError) as error:
            reason = str(error).partition(": ")[0]  # the advice after it is about state directories
            warning = (
                f"{reason}. The peers get new keys, so the seed will not repeat their graph. "
                f"{_repair_advice()}"
            )
            return cls(Identity.ephemeral(), warning)

    def peer_id(self, number: int) -> PeerId:
        """Return the PeerId of the peer with this number."""
        return PeerId(self._identity(number).peer_id)

    def store(self, number: int, state_dir: Path) -> PeerId:
        """Put a peer's key into its state directory, unless that has one; return its PeerId.

        Raises:
            IdentityError: the key file cannot be read or created.
        """
        return identity_of(state_dir, self._identity(number))

    def _identity(self, number: int) -> Identity:
        return Identity(hmac.digest(self.secret.seed, f"peer {number}".encode(), "sha256"))


def _repair_advice() -> str:
    """Return how to make the secret usable, if possible without losing the earlier runs' keys."""
    with suppress(OSError):
        file = user_directory() / SECRET_FILE
        if file.is_file():
            if not os.access(file, os.R_OK):
                return "Make it your own file with `chown`, and readable with `chmod 600`."
            if command := command_to_make_private(file):
                return f"Run `{command}`."
            return "Copy it again, or delete it if you have no intact copy."
    return "Set XDG_STATE_HOME to a folder that you can write to."
