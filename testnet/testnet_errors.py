"""Errors of the testnet. Each message is a sentence that says what to do."""

from p2pfl_torrent.core.errors import P2PFLError


class TestnetError(P2PFLError):
    """A fleet cannot be started, reached or changed."""

    __test__ = False  # keeps pytest from collecting it because of its name


class DescriptionError(TestnetError):
    """A fleet's file has a mistake; the message names the key."""


class Unavailable(TestnetError):
    """This machine lacks something that a back end needs."""


class BackendError(TestnetError):
    """The operating system or the container engine refused an operation."""


def first_line(error: Exception) -> str:
    """Return the first line of an error's message, or its type if it has none."""
    return (str(error).strip() or type(error).__name__).splitlines()[0]
