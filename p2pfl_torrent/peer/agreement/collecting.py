"""One attempt to agree: what a lead requests, and what each site responds."""

import hashlib
import secrets
from collections.abc import Awaitable, Callable, Sequence

import numpy as np
import trio
from msgspec.structs import replace

from p2pfl_torrent.config.privacy_settings import secure_sum_terms
from p2pfl_torrent.core.agreement import messages
from p2pfl_torrent.core.agreement.combining import check_offers, combine
from p2pfl_torrent.core.agreement.messages import Begin, Collect, Declined, Offer, Result, Unmask
from p2pfl_torrent.core.agreement.names import Unions
from p2pfl_torrent.core.errors import RemoteProtocolError, SumError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.value_sums.exact import FLOAT, Digits, is_within, to_digits
from p2pfl_torrent.core.value_sums.masking import MaskedSum, Masker, Masking
from p2pfl_torrent.core.value_sums.messages import Key, Pads, Values, shapes_of
from p2pfl_torrent.overlay.identity import verify
from p2pfl_torrent.peer.agreement.site_input import NONCE_BYTES, SiteInput
from p2pfl_torrent.peer.node.local_peer import LocalPeer
from p2pfl_torrent.store.stored_agreement import load_owners, save_fingerprint, save_owners
from p2pfl_torrent.wording import some_of

DOMAIN = b"p2pfl-torrent agreement v1\x00"
SALT_BYTES = 32
MAX_REQUESTS = 8  # at a time, since each response may be long

Send = Callable[[PeerId, messages.Request], Awaitable[messages.Response | None]]


class Contribution:
    """Gives a lead this site's input, with masks if the run has secure sums.

    Attributes:
        needed: the sites that must help to unmask a sum; 0 without secure sums.
        size: the number of values.
    """

    def __init__(self, local: LocalPeer, own: SiteInput) -> None:
        config = local.config
        sign = local.identity.sign
        terms = secure_sum_terms(config)
        self.needed = terms.needed if terms else 0
        self.size = len(own.values)
        self._values = own.values
        self._state_dir = local.state_dir
        self._masker: Masker | None = None
        masks = b""
        if terms is not None:
            members = frozenset(map(PeerId, config.security.allow))
            masks = _hash(config.swarm.name, sorted(members), terms.needed)
            masking = Masking(masks, members, terms.needed, sign, verify, secrets.randbelow)
            subject = DOMAIN + _hash(masks, shapes_of(own.form.fields), own.column_names)
            self._masker = Masker(masking, local.id, subject, own.values)
        self.offer = Offer(
            form=own.form,
            names=own.names,
            expected=max(config.federate.client_num, self.needed),
            masks=masks,
            key=self._masker.key if self._masker else None,
            bound_to=load_owners(local.state_dir) if masks else (),
            fingerprint=own.fingerprint(sign, secrets.token_bytes(NONCE_BYTES)),
        )

    async def values(self, keys: Sequence[Key]) -> Values | Declined:
        """Return the response to ``Collect``; StoreError if the disk fails."""
        if self._masker is None:
            return Values(self._values.astype(FLOAT).tobytes())
        if (masked := await trio.to_thread.run_sync(self._masker.mask, keys)) is None:
            return Declined()
        # Already now, since the others may be able to unmask the sum without this site.
        save_fingerprint(self._state_dir, self.offer.fingerprint)
        return masked

    def pads(self, keys: Sequence[Key]) -> Pads | Declined:
        """Return the response to ``Unmask``; StoreError if the disk fails."""
        owners = tuple(key.owner for key in keys)
        pads = self._masker.pads(keys) if self._masker else None
        if pads is None or self.offer.bound_to not in ((), owners):
            return Declined()
        save_owners(self._state_dir, owners)  # first: two sums would reveal their difference
        self.offer = replace(self.offer, bound_to=owners)
        return pads


def _hash(*parts: object) -> bytes:
    return hashlib.sha256(messages.encode(parts)).digest()


def result_alone(site: PeerId, own: SiteInput) -> Result:
    """Return the result of a site that trains without a network."""
    unions = Unions()
    unions.add(own.names)
    offer = Offer(own.form, own.names, 1, b"", None, (), b"")
    return combine({site: offer}, to_digits(own.values), unions, b"")


class Attempt:
    """A lead's attempt to get the result of some sites, of which it is one.

    Attributes:
        problem: the reason, if it has given no result.
    """

    def __init__(self, sites: Sequence[PeerId], own: Contribution, send: Send) -> None:
        self._sites = sorted(sites)
        self._own = own
        self._send = send
        self.problem = "the sum could not be unmasked"

    async def run(self) -> Result | None:
        """Return the result; None if a site has failed, or follows another lead.

        Raises:
            SumError: the sites' calls do not fit together. All of them have been notified.
        """
        offers: dict[PeerId, Offer] = {}
        if not await self._ask_all(Begin(), Offer, offers.__setitem__):
            return None
        if bound := max(offer.bound_to for offer in offers.values()):
            if absent := sorted(set(bound) - offers.keys()):
                self.problem = f"it needs {some_of(absent)}, whose input an earlier attempt had"
                return None
            self._sites = sorted(set(bound))
        owners = {site: offers[site] for site in self._sites}
        unions = Unions()
        try:
            check_offers(offers)
            for offer in owners.values():
                await trio.to_thread.run_sync(unions.add, offer.names)
        except SumError as error:
            abort = messages.Abort(str(error)[: messages.MAX_REASON])
            await self._ask_all(abort, Declined, lambda site, response: None)
            raise
        keys = tuple(offer.key for offer in owners.values() if offer.key is not None)
        total = await (self._masked_sum(keys) if keys else self._plain_sum())
        if total is None:
            return None
        salt = secrets.token_bytes(SALT_BYTES)
        return await trio.to_thread.run_sync(combine, owners, total, unions, salt)

    async def _plain_sum(self) -> Digits | None:
        total = to_digits(np.zeros(self._own.size))

        def add(site: PeerId, values: Values) -> None:
            has_size = len(values.data) == self._own.size * FLOAT.itemsize
            if not has_size or not is_within(numbers := np.frombuffer(values.data, FLOAT)):
                raise RemoteProtocolError("values that cannot be summed", site)
            np.add(total, to_digits(numbers), out=total)

        return total if await self._ask_all(Collect(()), Values, add) else None

    async def _masked_sum(self, keys: tuple[Key, ...]) -> Digits | None:
        total = MaskedSum(keys, self._own.needed, self._own.size)
        place = self._sites.index
        if not await self._ask_all(Collect(keys), Values, lambda s, v: total.add(place(s), v)):
            return None
        await self._ask_all(Unmask(keys), Pads, lambda s, pads: total.add_pads(place(s), pads))
        return await trio.to_thread.run_sync(total.unmasked)

    async def _ask_all[R](
        self, request: messages.Request, kind: type[R], take: Callable[[PeerId, R], None]
    ) -> bool:
        """Pass each response of this kind to ``take``; return whether all sites have sent one."""
        missing = set(self._sites)
        places = trio.CapacityLimiter(MAX_REQUESTS)

        async def ask(site: PeerId) -> None:
            async with places:
                response = await self._send(site, request)
            if isinstance(response, kind):
                try:
                    take(site, response)
                except RemoteProtocolError:
                    return
                missing.remove(site)

        async with trio.open_nursery() as nursery:
            for site in self._sites:
                nursery.start_soon(ask, site)
        if missing:
            self.problem = f"{some_of(sorted(missing))} declined, or sent no valid response"
        return not missing
