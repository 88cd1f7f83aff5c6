"""The id by which all parts of a peer refer to an update."""

from typing import NewType

UpdateId = NewType("UpdateId", bytes)
"""Identifies an update: the SHA-256 of its manifest's header."""
