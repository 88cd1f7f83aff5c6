"""The messages and the arithmetic of ``agree`` (docs/specs/agreement.md)."""
