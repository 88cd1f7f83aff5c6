"""What members reveal: no single update, as long as no more conspire than promised."""

from collections.abc import Iterable

import numpy as np
import pytest
from msgspec.structs import replace

from p2pfl_torrent.core.errors import LocalProtocolError
from p2pfl_torrent.core.secure_sums import masks
from p2pfl_torrent.core.secure_sums.masked_files import HEADER, OpenedList
from p2pfl_torrent.core.secure_sums.masks import WORD, Words
from p2pfl_torrent.core.secure_sums.secret_sharing import SecretFinder
from p2pfl_torrent.core.secure_sums.sum_group import default_needed, max_conspirators, to_bits
from p2pfl_torrent.core.secure_sums.sum_messages import MaskStatement
from tests.core.sum_world import SumWorld


@pytest.fixture
def world() -> SumWorld:
    """Five members that have masked their updates."""
    world = SumWorld(5, chunks=2)
    world.mask()
    return world


def signatures(world: SumWorld, signers: Iterable[int], chunk: int = 0) -> list[tuple[int, bytes]]:
    return [(m, world.signature(m, range(world.size), chunk=chunk)) for m in signers]


def test_a_list_that_is_too_small_is_not_signed(world: SumWorld) -> None:
    assert not world.signature(1, range(3))
    assert world.signature(1, range(4))


def test_one_list_is_signed_for_each_chunk(world: SumWorld) -> None:
    first = world.signature(1, range(5))
    assert not world.signature(1, range(4))
    assert world.signature(1, range(5)) == first != b""
    assert world.signature(1, range(4), chunk=1)
    assert not world.signature(1, range(5), chunk=2)


def test_a_list_is_signed_only_if_all_owners_masked_with_each_other(world: SumWorld) -> None:
    *others, last = world.statements()
    partners = frozenset({0, 1, 2})
    signed = world.keys[4].sign(world.sums(4).member.round.statement_bytes(partners))
    fewer = MaskStatement(4, to_bits(partners), signed)
    for shown in (
        (),
        (fewer,),
        (replace(fewer, partners=last.partners),),
        (replace(last, owner=9),),
    ):
        assert not world.signature(1, range(5), (*others, *shown))
    assert world.signature(1, range(5))


def test_nothing_is_revealed_without_enough_signatures_of_this_list(world: SumWorld) -> None:
    three = signatures(world, [0, 1, 2])
    other_list = 3, world.signature(3, range(4))
    (other_chunk,) = signatures(world, [3], chunk=1)
    for fourth in (three[0], (3, three[0][1]), (47, three[0][1]), other_list, other_chunk):
        assert not world.shares(1, [*three, fourth])
    four = [*three, *signatures(world, [4])]
    assert world.shares(1, four).keys() == set(range(5))
    assert not world.shares(3, four)  # it has signed another list


def test_a_member_reveals_one_share_of_each_dealer(world: SumWorld) -> None:
    proof = [(member, world.signature(member, range(4))) for member in range(4)]
    dealt = {dealer: deal.chunks[0] for dealer, deal in world.sums(1).member.deals.items()}
    expected = {dealer: dealt[dealer].self_share for dealer in range(4)} | {4: dealt[4].key_share}
    assert world.shares(1, proof) == {d: int.from_bytes(s, "big") for d, s in expected.items()}


def test_messages_of_an_earlier_round_are_useless(world: SumWorld) -> None:
    old_statements, old_proof = world.statements(), signatures(world, range(5))
    old_file = world.files[0][0]
    world.begin(8)
    world.mask()
    assert world.files[0][0][HEADER.size :] != old_file[HEADER.size :]
    assert not world.signature(1, range(5), old_statements)
    assert world.signature(1, range(5))
    assert not world.shares(1, old_proof)
    world.round = 7
    assert not world.shares(1, old_proof)


def test_secrets_are_given_out_once_and_never_printed(world: SumWorld) -> None:
    member = world.sums(0).member
    with pytest.raises(LocalProtocolError):
        member.take_secrets()
    assert repr(member._secrets) == "RoundSecrets()"


def test_the_thresholds_are_those_of_the_specification() -> None:
    table = {3: (3, 1), 4: (3, 1), 5: (4, 2), 6: (5, 3), 7: (5, 2), 10: (7, 3), 48: (33, 17)}
    for size, (needed, conspirators) in table.items():
        assert default_needed(size) == needed
        assert max_conspirators(size, needed) == conspirators
        assert max_conspirators(size, size) == size - 2


# --- conspirators ------------------------------------------------------------------------------


def attack(world: SumWorld, conspirators: int) -> Words | None:
    """Return the last member's words, if the first members can read them.

    They request signatures of a list with the victim from half of the others, and of a list without
    it from the rest. They sign both themselves, and then request all shares for both.
    """
    victim, honest = world.size - 1, range(conspirators, world.size)
    lists = frozenset(range(world.size)), frozenset(range(victim))
    round = world.sums(0).member.round
    for member in honest:
        world.signature(member, lists[member % 2])
    own = {m: world.sums(m).member.deals[victim].chunks[0] for m in range(conspirators)}
    self_shares = {m: int.from_bytes(dealt.self_share, "big") for m, dealt in own.items()}
    key_shares = {m: int.from_bytes(dealt.key_share, "big") for m, dealt in own.items()}
    for owners, shares in zip(lists, (self_shares, key_shares), strict=True):
        proof = [(m, world.keys[m].sign(round.list_bytes(0, owners))) for m in own]
        proof += [(m, world.signature(m, owners)) for m in honest]
        revealed = {member: world.shares(member, proof) for member in honest}
        shares.update({member: held[victim] for member, held in revealed.items() if held})
    find, public = SecretFinder(world.needed).find, own[0]
    self_secret = find(self_shares, lambda secret: masks.commitment(secret) == public.commitment)
    key_secret = find(key_shares, lambda secret: masks.public_key(secret) == public.public_key)
    if self_secret is None or key_secret is None:
        return None
    words = np.frombuffer(world.files[victim][0], WORD, offset=HEADER.size).copy()
    masks.apply_mask(words, masks.self_seed(self_secret), add=False)
    for partner in range(victim):
        masks.apply_mask(words, pair_seed(world, key_secret, victim, partner), add=True)
    return words


def pair_seed(world: SumWorld, key_secret: int, member: int, partner: int) -> bytes:
    public_key = world.sums(0).member.deals[partner].chunks[0].public_key
    context = world.group.context(world.round, 0)
    return masks.pair_seed(masks.private_key(key_secret), public_key, context, (member, partner))


def shift_mask(monkeypatch: pytest.MonkeyPatch, seed: bytes, shift: Words) -> None:
    """Let one seed give another mask. To whoever lacks the seed, every mask is equally likely."""
    apply_mask = masks.apply_mask

    def shifted(words: Words, given: bytes, *, add: bool) -> None:
        apply_mask(words, given, add=add)
        if given == seed:
            words += shift if add else -shift

    monkeypatch.setattr(masks, "apply_mask", shifted)


def paired_world(size: int) -> SumWorld:
    world = SumWorld(size)
    world.members[0].machine.finish_training()
    world.run()
    return world


def swapped_world(size: int, monkeypatch: pytest.MonkeyPatch) -> SumWorld:
    """A world in which the last two members have each other's update, and their mask differs."""
    world, one, two = paired_world(size), size - 2, size - 1
    seed = pair_seed(world, world.sums(one).member._secrets.key_secrets[0], one, two)
    shift_mask(monkeypatch, seed, world.words(one) - world.words(two))
    for values in (world.trained, world.weights):
        values[one], values[two] = values[two], values[one]  # type: ignore[assignment]
    return world


def view(world: SumWorld, conspirators: int) -> tuple[object, ...]:
    """Every masked file, and every message that a conspirator has sent or received."""
    messages = [message for message in world.transcript if min(message[:2]) < conspirators]
    return world.files, messages


@pytest.mark.parametrize("size", [3, 4, 5, 7, 10])
@pytest.mark.parametrize("cheat", [False, True])
def test_conspirators_see_the_same_bytes_if_two_honest_updates_are_swapped(
    size: int, cheat: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    conspirators = max_conspirators(size, default_needed(size))

    def play(world: SumWorld) -> SumWorld:
        world.mask()
        if cheat:
            assert attack(world, conspirators) is None
        else:
            world.assert_exact(world.average(), range(size))
            opened = world.sums(0).opening.opened(0)
            assert opened is not None
            assert opened.secrets.keys() == opened.partners.keys()  # no key was recovered
        return world

    original = play(paired_world(size))
    swapped = play(swapped_world(size, monkeypatch))
    assert not np.array_equal(original.words(size - 1), swapped.words(size - 1))
    assert view(original, conspirators) == view(swapped, conspirators)


@pytest.mark.parametrize("size", [4, 5, 7, 10])
def test_one_conspirator_more_reads_an_update_and_notices_the_swap(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    conspirators = max_conspirators(size, default_needed(size)) + 1

    def read(world: SumWorld) -> list[int]:
        world.mask()
        words = attack(world, conspirators)
        assert words is not None
        assert np.array_equal(words, world.words(size - 1))
        return list(words)

    assert read(paired_world(size)) != read(swapped_world(size, monkeypatch))


@pytest.mark.parametrize("size", [4, 7])
def test_an_update_that_comes_too_late_could_have_been_any(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its owner's key is recovered, because it is not on the list. Its self mask hides it."""
    late = size - 1

    def play(world: SumWorld) -> OpenedList | None:
        world.mask()
        world.assert_exact(world.average(owners=range(late)), range(late))
        return world.sums(0).opening.opened(0)

    original, other = paired_world(size), paired_world(size)
    opened = play(original)
    secrets = other.sums(late).member._secrets
    assert opened is not None
    assert opened.secrets[late] == secrets.key_secrets[0]
    other.trained[late] = other.trained[late] + 1
    shift = original.words(late) - other.words(late)
    shift_mask(monkeypatch, masks.self_seed(secrets.self_secrets[0]), shift)
    play(other)
    assert shift.any()
    assert view(original, 1) == view(other, 1)
