"""Checks that the sites' calls fit together, and combines them into the result."""

from collections import Counter
from collections.abc import Collection, Mapping
from itertools import chain, islice

from msgspec.structs import replace

from p2pfl_torrent.core.agreement.messages import MAX_SIMILAR, Form, Name, Offer, Result, encode
from p2pfl_torrent.core.agreement.names import Unions, in_order
from p2pfl_torrent.core.agreement.table import pool
from p2pfl_torrent.core.errors import MAX_QUOTED, SumError, quoted
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.value_sums.exact import Digits, pack
from p2pfl_torrent.core.value_sums.messages import count_values

MAX_LISTED = 3  # names in a message
WHAT_IS_NUMERIC = " (an empty column counts as numeric, and one with any text does not)"


def spelled(name: Name) -> str:
    """Quote a name with all its spaces, which may be all that sets it apart."""
    text = repr(name)
    return text if len(text) <= MAX_QUOTED else f"{text[: MAX_QUOTED - 3]}..."


def listed(names: Collection[Name], limit: int = MAX_LISTED) -> str:
    """Quote the first names, and give the number of the others."""
    text = ", ".join(map(spelled, in_order(names)[:limit]))
    return text if len(names) <= limit else f"{text} and {len(names) - limit:,} more"


def form_difference(one: Form, first: str, other: Form, second: str) -> str:
    """Describe how the calls of ``first`` and ``second`` differ; empty if they fit."""
    if one.label != other.label:
        return f"{first} has label={quoted(one.label)}, and {second} {quoted(other.label)}"
    parts: list[tuple[str, set[Name], set[Name]]] = [
        ("names=", set(one.lists), set(other.lists)),
        ("sums=", {each.name for each in one.fields}, {each.name for each in other.fields}),
        ("the numeric columns of table=", set(one.columns), set(other.columns)),
    ]
    for argument, ours, theirs in parts:
        sides = (first, theirs - ours, second), (second, ours - theirs, first)
        if lacks := [f"{a} lacks {listed(names)}, which {b} has" for a, names, b in sides if names]:
            remark = WHAT_IS_NUMERIC if argument.endswith("table=") else ""
            return f"in {argument}, {', and '.join(lacks)}{remark}"
    for a, b in zip(one.fields, other.fields, strict=True):
        if a.shape != b.shape:
            return f"in sums[{a.name!r}], {first} has the shape {a.shape}, and {second} {b.shape}"
        if a.labels and b.labels and a.labels != b.labels:
            return f"in sums[{a.name!r}], {first} and {second} have other labels, or another order"
    return ""


def check_offers(offers: Mapping[PeerId, Offer]) -> None:
    """Raise SumError if the offers do not fit together."""
    # A sum without labels fits any, so two sites can each fit a third and not each other.
    kinds: dict[Form, PeerId] = {}
    for site, offer in offers.items():
        for other in kinds.values():
            if difference := _difference(offer, site, offers[other], other):
                raise SumError(
                    f"The sites cannot agree: {difference}. Correct that, and start them again."
                )
        kinds.setdefault(replace(offer.form, columns=()), site)


def _difference(one: Offer, first: str, other: Offer, second: str) -> str:
    if one.masks != other.masks:
        return f"{first} and {second} differ in federate.secure_sums, or in its settings"
    if one.expected != other.expected:
        return (
            f"{first} expects {one.expected} sites, and {second} {other.expected} "
            "(federate.client_num)"
        )
    return form_difference(one.form, first, other.form, second)


def combine(offers: Mapping[PeerId, Offer], total: Digits, unions: Unions, salt: bytes) -> Result:
    """Return the result of offers that fit, given the sum of their values."""
    forms = [offer.form for offer in offers.values()]
    fields = tuple(
        replace(
            alike[0],
            is_whole=all(field.is_whole for field in alike),
            labels=max(field.labels for field in alike),
        )
        for alike in zip(*(form.fields for form in forms), strict=True)
    )
    orders = Counter(form.columns for form in forms)
    columns = min(orders, key=lambda order: (-orders[order], encode(order)))
    size = count_values(fields)
    return Result(
        salt=salt,
        form=replace(forms[0], fields=fields, columns=columns),
        names=unions.names(),
        sums=pack(fields, total[:, :size]),
        statistics=pool(total[:, size:]),
        similar=tuple(islice(chain(unions.unshared(), unions.similar()), MAX_SIMILAR)),
        owners={site: offers[site].fingerprint for site in sorted(offers)},
    )
