"""The terms that say which peers may take part (docs/specs/admission.md)."""

from typing import Annotated, Literal

import msgspec

from p2pfl_torrent.core.peers import MAX_PEER_ID

MAX_AUTHORITIES = 16  # holders of keys that may invite; each is named in the genesis

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_PEER_ID)]
Policy = Literal["secret", "allowlist", "invitation", "open"]


class AdmissionTerms(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Which peers may take part in a swarm; a part of the genesis.

    Attributes:
        policy: "secret", "allowlist", "invitation" or "open".
        authorities: peers whose invitations and revocations count. They need no invitation
            themselves. A genesis has none with a secret, so that it reveals nothing of that;
            see ``secret_terms``.
        allowed: the Merkle root of the allowlist in hex; empty without an allowlist.
    """

    policy: Policy = "open"
    authorities: Annotated[tuple[Name, ...], msgspec.Meta(max_length=MAX_AUTHORITIES)] = ()
    allowed: Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{64})?$")] = ""

    @property
    def admits_new_keys(self) -> bool:
        """Whether a site can come back with a new key, since nobody lists or invites the keys."""
        return self.policy in ("secret", "open")


OPEN_ADMISSION = AdmissionTerms()


def secret_terms(authority: str) -> AdmissionTerms:
    """Return the terms by which peers are checked, given the key that a secret has seeded."""
    return AdmissionTerms("secret", (authority,))
