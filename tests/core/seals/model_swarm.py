"""Members that have only a ``SealMachine``, on links whose delays and faults are drawn.

Files arrive with their announcement, and a state is a hash, so a run takes milliseconds.
"""

import hashlib
import random
from collections import Counter, defaultdict, deque
from functools import partial

from p2pfl_torrent.core.seals.seal import NamedUpdate, sign_seal
from p2pfl_torrent.core.seals.seal_machine import Ask, RoundFacts, SealMachine, Sign, Stage
from simulation.simulated_network import sign_as

SWARM = bytes(32)
TICK = 0.25
GRACE = 2.0
DEADLINE = 8.0
PATIENCE = 60.0  # for a later state


def digest(*parts):
    return hashlib.sha256(repr(parts).encode()).digest()


class Member:
    """Keeps its round, its state, its last seal and its own seal over a restart."""

    def __init__(self, swarm, name):
        self.swarm = swarm
        self.name = name
        self.round = 1
        self.start = digest("first")
        self.head = None
        self.own = None
        self.is_up = True
        self.restart()

    def restart(self):
        self.machine = SealMachine(self.name, GRACE)
        self.starts = defaultdict(dict)
        for signed in filter(None, (self.head, self.own)):
            self.machine.add(signed)
        if self.head:
            self.machine.finish_round(self.head)
        self.begin(self.round, self.start)

    def begin(self, round, start, seal=None):
        self.round, self.start = round, start
        self.machine.begin_round(round, start, seal)
        self.head = self.machine.head
        self.trained_at = self.swarm.now + self.swarm.rng.uniform(1, 3)
        self.behind_since = None

    def send(self, receivers, action):
        for other in receivers:
            self.swarm.send(self, other, partial(action, other))

    def greet(self, other):
        if self.name in self.starts[self.round]:
            self.announce([other])
        self.send([other], partial(Member.take_seals, self.machine.seals_to_send(self.round - 2)))

    def announce(self, receivers):
        round, start = self.round, self.start
        self.send(receivers, lambda other: other.starts[round].update({self.name: start}))

    @staticmethod
    def take_seals(seals, receiver):
        for signed in seals:
            receiver.machine.add(signed)

    def answer(self, asker, round, number):
        seals = self.machine.seals_to_send(round)
        machine = asker.machine

        def take(_):
            Member.take_seals(seals, asker)
            machine.answered(self.name, number)

        self.send([asker], take)

    def facts(self):
        neighbours = {other.name for other in self.swarm.neighbours(self)}
        members = neighbours | {self.name}
        starts = self.starts[self.round]
        reason = None
        if self.name in starts and members <= starts.keys():
            reason = "complete"
        elif self.swarm.now >= self.trained_at + DEADLINE:
            reason = "deadline"
        named = [
            NamedUpdate(owner, digest(owner, self.round, start))
            for owner, start in starts.items()
            if start == self.start
        ]
        live = {owner: start for owner, start in starts.items() if owner in members}
        has_next = len(self.starts[self.round + 1]) > 1
        later = (owners for round, owners in self.starts.items() if round > self.round)
        ahead = set().union(*later)
        return RoundFacts(
            members, members, ahead, neighbours, live, has_next, reason, lambda: named
        )

    def step(self):
        neighbours = self.swarm.neighbours(self)
        if self.swarm.now < self.trained_at:
            return
        if self.name not in self.starts[self.round]:
            self.starts[self.round][self.name] = self.start
            self.announce(neighbours)
        step = self.machine.review(self.facts(), self.swarm.now)
        if isinstance(step, Ask):
            round = self.round
            self.send(neighbours, lambda other: other.answer(self, round, step.number))
        elif isinstance(step, Sign):
            self.own = sign_seal(step.seal, SWARM, sign_as(self.name))
            self.swarm.signed.append(step.seal)
            self.machine.add(self.own)
            self.send(neighbours, partial(Member.take_seals, [self.own]))
        elif self.machine.stage is Stage.FOLLOWING:
            self.merge(self.machine.followed)
        elif self.machine.stage is Stage.BEHIND:
            self.catch_up(neighbours)

    def merge(self, signed):
        self.machine.finish_round(signed)
        self.begin(self.round + 1, digest(self.start, signed.seal.updates))
        self.swarm.results[self.round - 1].add(self.start)

    def catch_up(self, neighbours):
        self.behind_since = self.behind_since or self.swarm.now
        later = Counter((o.round, o.start) for o in neighbours if o.round > self.round)
        if later:
            state = max(later, key=lambda state: (later[state], state))
            holders = (other for other in neighbours if (other.round, other.start) == state)
            self.begin(*state, min(other.machine.head_id for other in holders))
        elif self.swarm.now > self.behind_since + PATIENCE:
            self.machine.reject_rivals()
            self.begin(self.round + 1, self.start)


class ModelSwarm:
    """A mesh whose links keep the order of their messages.

    Attributes:
        signed: all seals that were signed.
        results: the states that members have computed in each round.
        most_delay: the seconds that a message may take.
        cut_off: the members on the other side of a partition.
    """

    def __init__(self, size, seed):
        self.rng = random.Random(seed)
        self.now = 0.0
        self.most_delay = GRACE / 4
        self.cut_off = set()
        self.signed = []
        self.results = defaultdict(set)
        self.members = [Member(self, f"{name}{seed}") for name in "abcde"[:size]]
        self._links = defaultdict(deque)

    def neighbours(self, member):
        side = member in self.cut_off
        others = (each for each in self.members if each is not member and each.is_up)
        return [each for each in others if (each in self.cut_off) == side]

    def send(self, sender, receiver, deliver):
        arrival = self.now + self.rng.uniform(0, self.most_delay)
        self._links[sender, receiver].append((arrival, deliver))

    def run(self, seconds):
        for _ in range(int(seconds / TICK)):
            self.now += TICK
            for (sender, receiver), queue in list(self._links.items()):
                if queue and not (sender.is_up and receiver in self.neighbours(sender)):
                    queue.clear()
                while queue and queue[0][0] <= self.now:
                    queue.popleft()[1]()
            for member in self.rng.sample(self.members, len(self.members)):
                if member.is_up:
                    member.step()

    def heal(self):
        """End the partition, and restart the members that are down."""
        self.cut_off.clear()
        for member in self.members:
            if not member.is_up:
                member.is_up = True
                member.restart()
        for member in self.members:
            for other in self.neighbours(member):
                member.greet(other)

    def suffer_fault(self):
        """Run through a crash, a partition or a time of long delays."""
        some = self.rng.sample(self.members, self.rng.randint(1, len(self.members)))
        fault = self.rng.choice(["crash", "partition", "delay"])
        if fault == "crash":
            for member in some:
                member.is_up = False
        elif fault == "partition":
            self.cut_off = set(some)
        else:
            self.most_delay = 10 * GRACE
        self.run(self.rng.choice([0.5, 3, 15, 40]))
        self.most_delay = GRACE / 4
        self.heal()
        self.run(self.rng.choice([0.25, 2, 10]))
