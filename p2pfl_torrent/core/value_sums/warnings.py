"""The errors and warnings of a sum whose result is not what the program expects."""

from collections.abc import Iterator

from p2pfl_torrent.core.errors import SumError, shorten
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.user_events import WarningIssued
from p2pfl_torrent.core.value_sums import messages as m
from p2pfl_torrent.core.value_sums.matching import OwnCall
from p2pfl_torrent.core.value_sums.places import Place

SHOWN_FIELDS = 4  # in a message
NAME_THE_CALLS = "Give each sum its own name, the same at every site: peer.sum(..., name='test')."


def check_fields(own: m.Fields, result: m.Result) -> None:
    """Raise SumError if this site's fields do not fit the result's, or no majority had the same."""
    has_other_shapes = bool(own) and m.shapes_of(own) != m.shapes_of(result.fields)
    is_odd = has_other_shapes or _with_other_labels(own, result.fields)
    if is_odd and (result.owners or not result.is_failed):
        peer, theirs = (*result.owners, "another site")[0], result.fields
    elif result.is_failed and result.odd:
        peer, theirs, own = result.odd[0], result.odd_fields, result.fields
    else:
        return
    if name := _with_other_labels(own, theirs):
        raise SumError(
            f"{name!r} has other labels at {shorten(peer)}, or has them in another order, so its "
            "values cannot be added. Use one list of labels at every site, as in "
            "counts.reindex(['healthy', 'ill'], fill_value=0), and columns=[...] for a table."
        )
    raise SumError(
        f"This site passed {_differing(own, theirs)} to sum, but {shorten(peer)} passed "
        f"{_differing(theirs, own)}: pass the same names and shapes at every site. If these are "
        "different sums, give each a name=."
    )


def describe_failure(call: OwnCall, result: m.Result, least: int) -> str:
    """Return why a sum has failed, as a part of a sentence."""
    if len(result.owners) >= least:
        return "members have failed while their values were collected"
    count = f"only {len(result.owners)} of the {least} members that it needs passed values"
    if len(result.calls) >= least:
        return (
            f"{count}, and in a secure sum, a site that passes {{}} counts as absent "
            "(federate.secure_absent)"
        )
    return f"{count} in time" + (f" with name={call.origin.name!r}" if call.origin.name else "")


def missing_warning(local: PeerId, call: OwnCall, result: m.Result) -> WarningIssued | None:
    """Return a warning if a result lacks the values of some site."""
    if not (missing := _describe_missing(local, call.fields, result)):
        return None
    message = f"A sum lacks the values of {missing}. The result's members show whose it has."
    return _warning("incomplete", result.place, m.shapes_of(result.fields), message)


def result_warnings(local: PeerId, call: OwnCall, result: m.Result) -> Iterator[WarningIssued]:
    """Yield a warning for each way in which a result may be that of other calls."""
    place = result.place
    shapes = m.shapes_of(result.fields)
    if local not in result.odd and call.has_other_arguments(place, result.calls):
        message = (
            f"The sum of {_listed(shapes)} is a stored result, for which this site passed other "
            "values than now. For a new sum, pass a new name= at every site. For another fold or "
            "experiment, use another state_dir."
        )
        yield _warning("stale", place, shapes, message)
    origins = {peer: result.calls[peer].origin for peer in result.owners if peer in result.calls}
    # A site without values usually calls from a branch of its own.
    expected = call.origin if call.fields else next(iter(origins.values()), call.origin)
    if others := [peer for peer in origins if expected.differs_from(origins[peer])]:
        message = (
            f"The sum of {_listed(shapes)} may mix different calls: {shorten(others[0])} passed "
            f"its values on another line of the program. {NAME_THE_CALLS}"
        )
        yield _warning("mixed", place, shapes, message)


def left_out_warning(place: Place, shapes: m.Shapes) -> WarningIssued:
    """Return the warning that the program has left out one of several sums that look the same."""
    message = (
        f"This site has made fewer sums of {_listed(shapes)} than another site, or than before its "
        f"restart, so it may have received the sum of another call. {NAME_THE_CALLS}"
    )
    return _warning("left out", place.stage_start, shapes, message)


def _warning(kind: str, place: Place, shapes: m.Shapes, message: str) -> WarningIssued:
    """Return a warning that is issued once for each sum, but not again in every round."""
    where = f"of {_listed(shapes)}" if place.is_in_loop else f"{place.round} {place.index}"
    return WarningIssued(f"sum {where} {kind}", message)


def _describe_missing(local: PeerId, own: m.Fields, result: m.Result) -> str:
    if result.odd:
        peer, odd, usual = shorten(result.odd[0]), result.odd_fields, result.fields
        if name := _with_other_labels(odd, usual):
            return f"{peer}, whose {name!r} has other labels, or has them in another order"
        return f"{peer}, which passed {_differing(odd, usual)} in place of {_differing(usual, odd)}"
    if own and local not in result.owners:
        return "this site, which came after the others had made it"
    if result.absent:
        return f"{result.absent} of the members, which did not make the call in time"
    return ""


def _with_other_labels(fields: m.Fields, others: m.Fields) -> str:
    """Return the name of a field that has different labels on the two sides; empty if none has."""
    labels = {field.name: field.labels for field in others if field.labels}
    differing = (f.name for f in fields if f.labels and labels.get(f.name, f.labels) != f.labels)
    return next(differing, "")


def _differing(fields: m.Fields, others: m.Fields) -> str:
    """Describe the fields that the others lack, or all if there are none."""
    shapes, known = m.shapes_of(fields), set(m.shapes_of(others))
    return _listed(tuple(each for each in shapes if each not in known) or shapes)


def _listed(shapes: m.Shapes) -> str:
    texts = [f"{name!r} of shape {shape}" if shape else repr(name) for name, shape in shapes]
    more = f" and {len(texts) - SHOWN_FIELDS} more" if len(texts) > SHOWN_FIELDS else ""
    return ", ".join(texts[:SHOWN_FIELDS]) + more or "nothing"
