"""One member decides each round, and signs a *seal* of what counts (docs/specs/seals.md).

``seal`` has the signed statement, ``succession`` the order of the deciders, and ``forks`` the rule
by which one of two chains wins. ``SealMachine`` uses them to take a peer through a round, and
``receipts`` reads from the seals which of its changes have counted.
"""
