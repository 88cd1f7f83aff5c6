"""Seeds the system's randomness for the peer and for generators. Other ids and secrets are real."""

import functools
import os
import random
import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from testnet.virtual.node.callers import SECRET_MAKERS, Caller, Callers, calling_module
from testnet.virtual.node.replacement import replace_function
from testnet.virtual.node.scheduler import current_strand


class Randomness:
    """The randomness of a node's strands."""

    def __init__(self) -> None:
        self._seed = ""
        self._callers = Callers()
        self._streams: dict[int | str, random.Random] = {}

    def install(self) -> None:
        """Replace the functions that ask the system for random bytes."""
        replace_function(os, "urandom", self._urandom)
        replace_function(random, "_urandom", self._urandom)  # for the module `secrets`
        replace_function(np.random.bit_generator, "randbits", self._numpy_entropy)
        real_seed = random.Random.seed

        @functools.wraps(real_seed)
        def seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
            if a is None and current_strand() is not None:
                module = calling_module(skipped=("random",))
                if self._callers[module] is not Caller.OUTSIDE:  # those draw names of files
                    a = self._stream(module).getrandbits(128)
            real_seed(generator, a, version)

        random.Random.seed = seed  # type: ignore[method-assign, assignment]
        random.seed = vars(random)["_inst"].seed

    def seed(self, seed: str, callers: Callers) -> None:
        """Seed the node, and the global generators that a program may use without seeding them."""
        self._seed = seed
        self._callers = callers
        random.seed(f"{seed} program")
        number = random.getrandbits(32)
        np.random.seed(number)
        if (torch := sys.modules.get("torch")) is not None:
            torch.manual_seed(number)
            replace_function(torch, "seed", self._reseed_torch)

    def _stream(self, user: int | str) -> random.Random:
        """Return the stream of a strand or a module, so that none shifts another's numbers."""
        if user not in self._streams:
            self._streams[user] = random.Random(f"{self._seed} {user}")
        return self._streams[user]

    def _urandom(self, real: Callable[[int], bytes], size: int) -> bytes:
        if (strand := current_strand()) is None:
            return real(size)
        is_peer_thread = strand is not strand.scheduler.main
        if is_peer_thread or self._callers[calling_module(SECRET_MAKERS)] is Caller.PEER:
            return self._stream(strand.number).randbytes(size)
        return real(size)

    def _numpy_entropy(self, real: Callable[[int], int], bits: int) -> int:
        if current_strand() is None:
            return real(bits)
        return self._stream(calling_module()).getrandbits(bits)

    def _reseed_torch(self, real: Callable[[], int]) -> int:
        if current_strand() is None:
            return real()
        number = self._stream(calling_module()).getrandbits(63)
        sys.modules["torch"].manual_seed(number)
        return number
