"""A small signed run with real keys: three sites, of which the last misses round 2."""

import msgspec
import numpy as np
from blake3 import blake3
from safetensors.numpy import save

from p2pfl_torrent.core.model.tensors import ModelSpec, TensorSpec, model_hash
from p2pfl_torrent.core.record.entries import Entry, Signature, SignedEntry, signed_bytes
from p2pfl_torrent.core.record.record import Record
from p2pfl_torrent.core.record.record_file import Contents, seal
from p2pfl_torrent.core.record.sync import decode_sync, first_request, reply_to
from p2pfl_torrent.core.terms.genesis import Genesis, Terms, TopologyTerms
from p2pfl_torrent.overlay.identity import verify
from tests.core.value_sums.sum_owners import IDENTITIES, PEERS, TERMS

SPEC = ModelSpec((TensorSpec("w", "F32", (2, 3)), TensorSpec("b", "F32", (2,))), (("tied", "w"),))


def weights(round):
    w = np.arange(6, dtype=np.float32).reshape(2, 3) + round
    return {"w": w, "b": np.full(2, round / 2, np.float32), "tied": w.copy()}


def hash_of(round):
    return model_hash(SPEC, weights(round))


_TERMS = Terms("study", "reduce", "fedavg", 0, "m", "l", TopologyTerms("full", 1, 1, (), ()), TERMS)
GENESIS = Genesis(_TERMS, "run", PEERS[0], hash_of(0).hex())


def entry(round, owners=(0, 1, 2)):
    counted, metrics = tuple(PEERS[k] for k in owners), (("loss", 1 / round),)
    return Entry(round, hash_of(round - 1), hash_of(round), hash_of(round), counted, metrics)


def signed(entry, *signers):
    def signature(identity, name):
        message = signed_bytes(GENESIS.swarm_id, entry.digest(), name)
        return Signature(identity.peer_id, name, identity.sign(message))

    keys = [IDENTITIES[each] if isinstance(each, int) else each for each in signers]
    names = ["abcd"[each] if isinstance(each, int) else "" for each in signers]
    return SignedEntry(entry, tuple(map(signature, keys, names, strict=True)))


def record_of(*entries):
    record = Record(GENESIS.swarm_id)
    for each in entries:
        record.add(each)
    return record


RUN = signed(entry(1), 0, 1, 2), signed(entry(2, (0, 1)), 0, 1), signed(entry(3), 0, 1, 2)


def contents(model, entries=RUN):
    names, file_hash = {name: name for name in ("w", "b", "tied")}, blake3(model).digest()
    ordered = tuple(record_of(*entries))
    return Contents(GENESIS.encode(), ordered, 3, SPEC.tensors, SPEC.aliases, names, file_hash)


MODEL = save(weights(3))
RECORD = seal(contents(MODEL), PEERS[0], IDENTITIES[0].sign)


def receive(record, data):
    """Merge a message, and return the reply."""
    message = decode_sync(data)
    for each in message.entries:
        record.merge(each, PEERS, verify)
    return reply_to(message, record)


def merge(one, other, last_round):
    """Merge two records, and return the messages."""
    message, messages = first_request(one, last_round), []
    while message.entries or message.spans:
        messages.append(msgspec.msgpack.encode(message))
        message = receive((one, other)[len(messages) % 2], messages[-1])
    return messages


MESSAGES = merge(record_of(*RUN[:2]), record_of(signed(entry(1), 0), RUN[2]), 3)
