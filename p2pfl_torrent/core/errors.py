"""The errors of this library, sorted by who caused them."""

import re

from p2pfl_torrent.wording import escape_controls

MAX_QUOTED = 80  # characters of a wrong value in a message: enough to find it

_BEFORE_SECRET = (
    r"/secret/",
    r"/p2p/\w{40,}/(?!p2p/)\w+/",  # the word before the secret may be mistyped
    r"secret['\"]?[:=] ?['\"]?(?=[\w-]{12})",  # a key with its value
)
_SECRET = re.compile(rf"({'|'.join(_BEFORE_SECRET)})[\w-]+")


def hide_secrets(text: str) -> str:
    """Replace the secrets in a text by dots, in addresses and after their key."""
    return _SECRET.sub(r"\1...", text)


def quoted(value: object) -> str:
    """Format a wrong value for an error message: its repr, shortened if it is long."""
    return shorten(repr(value[: MAX_QUOTED + 1] if isinstance(value, str) else value))


def shorten(text: str) -> str:
    """Put a text on one line of at most ``MAX_QUOTED`` characters."""
    text = " ".join(text[: 4 * MAX_QUOTED].split())
    return text if len(text) <= MAX_QUOTED else f"{text[: MAX_QUOTED - 3]}..."


class P2PFLError(Exception):
    """Base of all errors that are shown to the user. Their message says what to do."""

    def __init__(self, *args: object) -> None:
        super().__init__(*(hide_secrets(each) if isinstance(each, str) else each for each in args))

    def __str__(self) -> str:
        return escape_controls(super().__str__(), keeps_lines=True)  # it may quote other peers


class P2PFLWarning(UserWarning):
    """The result is worse than the user may expect. The message has the cause and what to do."""

    def __str__(self) -> str:
        return escape_controls(super().__str__(), keeps_lines=True)


class ConfigError(P2PFLError):
    """A configuration key, file or argument is wrong; the message names it."""


class CompressionError(P2PFLError):
    """The swarm's compression cannot encode a tensor; the message names the tensor and the key."""


class UpdateError(P2PFLError):
    """The update handed to ``exchange`` cannot be shared; the model is left as it was."""


class SumError(P2PFLError):
    """``sum`` has no result: the values cannot be summed, or too few members took part."""


class DiskFullError(P2PFLError):
    """The disk is full. The operation can be repeated when there is space again."""


class GenesisMismatchError(P2PFLError):
    """Another peer belongs to a swarm with other settings; the message names the keys that differ.

    Attributes:
        theirs: the other peer's settings (``core.terms.genesis.Terms``).
        where: the other peer's address.
    """

    def __init__(self, message: str, theirs: object = None, where: str = "") -> None:
        super().__init__(message)
        self.theirs = theirs
        self.where = where


class ModelMismatchError(P2PFLError):
    """This peer keeps computing another model than most members do from the same updates."""


class LocalProtocolError(P2PFLError):
    """This program used the core wrongly, which is a bug in the library or in its caller."""


class RemoteProtocolError(P2PFLError):
    """Another peer broke the protocol. That peer is disconnected, and this one continues.

    Attributes:
        peer: the peer that broke it, or ``""`` where only the caller knows it.
        reason: what the peer did, for the log and the events.
    """

    def __init__(self, reason: str, peer: str = "") -> None:
        super().__init__(f"{peer}: {reason}" if peer else reason)
        self.peer = peer
        self.reason = reason

    def with_peer(self, peer: str) -> RemoteProtocolError:
        """Return the same error with the peer's id."""
        return RemoteProtocolError(self.reason, peer)


class JoinError(P2PFLError):
    """The swarm could not be joined; the text says why and what to do."""


class PeerStoppedError(P2PFLError):
    """The peer has stopped, or too few sites were left to finish its run. The message says why."""
