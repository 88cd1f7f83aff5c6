"""Checks and converts the names, sums and table that a site passes to ``agree``."""

import hashlib
import hmac
import math
import unicodedata
from collections.abc import Iterable, Iterator, Mapping, Set
from decimal import Decimal
from numbers import Real
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from p2pfl_torrent.core.agreement import messages
from p2pfl_torrent.core.agreement.combining import WHAT_IS_NUMERIC, listed, spelled
from p2pfl_torrent.core.agreement.messages import Column, Form, Name, Names, encode
from p2pfl_torrent.core.agreement.names import check_size, in_order
from p2pfl_torrent.core.agreement.table import describe, summands
from p2pfl_torrent.core.errors import SumError, quoted
from p2pfl_torrent.core.peers import Sign
from p2pfl_torrent.core.value_sums.exact import FLOAT_LIMIT, Floats, flatten
from p2pfl_torrent.core.value_sums.messages import MAX_NAMES, MAX_VALUES
from p2pfl_torrent.core.value_sums.origins import Origin
from p2pfl_torrent.learning.summed_tensors import is_tensor, tensor_to_array
from p2pfl_torrent.peer.sum_arguments import SumArguments, count_numbers
from p2pfl_torrent.wording import counted

FINGERPRINT_DOMAIN = b"p2pfl-torrent agreement fingerprints v1\x00"
NONCE_BYTES = 16
MAX_DESCRIBED = 50  # columns, lists or sums: enough to spot one that should not leave
MAX_TEXT = 10_000  # characters


class Booleans(NamedTuple):
    """Where a site has passed False and True, which messages and files have as 0 and 1."""

    lists: tuple[str, ...] = ()
    header: bool = False


class SiteInput:
    """What one site contributes.

    Attributes:
        column_names, columns, statistics: of the numeric columns, in sorted order.
        left_out: the other columns, of which nothing is sent.
        values: all numbers that are summed.
        normalized: the keys of the lists with a text that the result has in another form.

    Raises:
        SumError: an argument is wrong, or too large.
    """

    def __init__(self, names: object, sums: object, table: object, label: object) -> None:
        if names is None and sums is None and table is None:
            raise SumError("agree has nothing to agree on: pass names=, sums= or table=.")
        self.names, boolean_lists, self.normalized = _read_lists(
            _named(names, "names", "{'classes': ['cat', 'dog']}")
        )
        self.sums = _read_sums(_named(sums, "sums", "{'n': 120}"))
        fields, summed = flatten(self.sums.arrays)
        fields = tuple(replace(each, labels=self.sums.labels[each.name]) for each in fields)
        header, cells = ([], {}) if table is None else _read_table(table)
        self.booleans = Booleans(boolean_lists, _has_booleans(map(_plain, header)))
        label_name = None if label is None else _label_name(label, cells)
        self.label = None if label_name is None else _read_label(label_name, cells.pop(label_name))
        converted = {name: _as_numbers(name, column) for name, column in cells.items()}
        numeric = {name: column for name, column in converted.items() if column is not None}
        if table is not None and not numeric:
            raise SumError(
                "table has no numeric column: convert its texts, or pass them as names=."
            )
        self.left_out = cells.keys() - numeric.keys()
        self.form = Form(tuple(self.names), fields, tuple(numeric), label_name)
        self.column_names = in_order(numeric)
        self.columns = [numeric[name] for name in self.column_names]
        self.statistics = describe(self.columns, self.label)
        self.values = np.concatenate([summed, summands(self.statistics)])
        self._rounded = np.append(summed, self.statistics).astype("<f4").tobytes()

    def fingerprint(self, sign: Sign, nonce: bytes) -> bytes:
        """Return the nonce, and a hash of the input that only the owner of the key can compute."""
        secret = sign(FINGERPRINT_DOMAIN + nonce)  # Ed25519 repeats it, and it is never sent
        return nonce + hmac.digest(secret, encode(self.names) + self._rounded, "sha256")[:16]

    def with_cause(self, error: str) -> str:
        """Add why this site lacks the columns that an error names. No other site knows that."""
        names = [name for name in self.left_out if _is_named(name, error)]
        if not names or WHAT_IS_NUMERIC not in error:
            return error
        return (
            f"{error} This site has texts or dates in {listed(names)}: convert marks such as '?' "
            "to NaN, or drop such a column at every site."
        )

    def describe(self, *, is_masked: bool) -> str:
        """Say what leaves the site."""
        how = "masked" if is_masked else "not masked"
        parts = []
        if self.names:
            count = counted(sum(map(len, self.names.values())), "name")
            parts.append(f"{count} under {listed(self.names, MAX_DESCRIBED)}, not masked")
        if self.form.fields:
            parts.append(f"the sums {listed(self.sums.arrays, MAX_DESCRIBED)}, {how}")
        if self.columns:
            label = "" if self.label is None else f", and correlations with {self.form.label!r}"
            columns = listed(self.column_names, MAX_DESCRIBED)
            parts.append(f"counts and sums of the columns {columns}{label}, {how}")
        if self.left_out:
            parts.append(f"nothing of the non-numeric {listed(self.left_out, MAX_DESCRIBED)}")
        return f"agree shares {'; '.join(parts) or 'nothing'}"


def _is_named(name: Column, text: str) -> bool:
    return any(f" {spelled(name)}{end}" in text for end in (",", " and "))


def _named(given: object, argument: str, example: str) -> Mapping[str, Any]:
    if given is None:
        return {}
    if isinstance(given, Mapping) and all(isinstance(key, str) for key in given):
        return given
    raise SumError(f"{argument} is {quoted(given)}: pass a dictionary such as {example}.")


def _read_sums(given: Mapping[str, Any]) -> SumArguments:
    count = sum(map(count_numbers, given.values()))
    if len(given) > MAX_NAMES or count > MAX_VALUES:
        raise SumError(
            f"sums has {count:,} values under {len(given)} names, but can have {MAX_VALUES:,} "
            f"under {MAX_NAMES}: add up the rest with peer.sum, once the site has joined."
        )
    return SumArguments(given, None, Origin())


def _read_lists(given: Mapping[str, Any]) -> tuple[Names, tuple[str, ...], list[str]]:
    """Return the lists, the keys of those with booleans, and of those with texts not in NFC."""
    if len(given) > messages.MAX_LISTS:
        raise SumError(f"names has {len(given)} lists: pass at most {messages.MAX_LISTS}.")
    lists = {}
    boolean_lists = []
    normalized = []
    for key in sorted(map(str.__str__, given)):
        _as_name(key, "names")
        values = _plain(given[key])
        where = f"names[{quoted(key)}]"
        is_table = hasattr(values, "columns")
        if is_table or isinstance(values, (str, bytes)) or not isinstance(values, Iterable):
            raise SumError(f"{where} is {quoted(values)}: pass a list of texts or numbers.")
        present = list(_present(values))
        if _has_booleans(present):
            boolean_lists.append(key)
        if any(
            isinstance(each, str) and not unicodedata.is_normalized("NFC", each) for each in present
        ):
            normalized.append(key)
        lists[key] = in_order({_as_name(each, where) for each in present})
    check_size(lists, "This site has")
    return lists, tuple(boolean_lists), normalized


def _has_booleans(values: Iterable[object]) -> bool:
    """Whether 0 or 1 occurs, and only as a boolean."""
    numbers = (each for each in values if isinstance(each, (int, float)))
    return {type(each) for each in numbers if each in (0, 1)} == {bool}


def _present(values: Iterable[Any]) -> Iterator[Any]:
    return (each for each in map(_plain, values) if not _is_missing(each))


def _plain(value: Any) -> Any:
    if hasattr(type(value), "as_py"):  # a cell of Arrow
        return value.as_py()
    return value.tolist() if hasattr(value, "tolist") else value


def _is_missing(value: object) -> bool:
    if isinstance(value, float):
        return math.isnan(value)
    return value is None or type(value).__name__ in ("NAType", "NaTType")  # those of pandas


def _as_name(value: object, where: str) -> Name:
    """Return a name as it is compared. One missing entry turns 1 into 1.0, so these are equal."""
    if isinstance(value, str):
        text = unicodedata.normalize("NFC", str.__str__(value))
        if len(text) <= MAX_TEXT and text.encode(errors="replace").decode() == text:
            return text
    elif isinstance(value, (int, float)) and abs(value) < 2**63:
        return int(value) if value == int(value) else float(value)
    raise SumError(
        f"{where} contains {quoted(value)}: a name must be a number below 9e18, or valid Unicode "
        f"text of at most {MAX_TEXT:,} characters."
    )


def _read_table(table: Any) -> tuple[list[Any], dict[Column, Any]]:
    """Return the header, and the columns by name. It imports no library, since all are optional."""
    try:
        if isinstance(table, Mapping):
            names = list(table)
        elif hasattr(table, "column_names"):  # Arrow, datasets
            names = list(table.column_names)
        elif hasattr(table, "columns"):  # pandas, Polars
            names = list(table.columns)
        elif (table := _as_array(table)).dtype.names:
            names = list(table.dtype.names)
        else:
            names = list(range(table.shape[1]))
            table = table.T
        _check_column_names(names)
        cells = {_column_name(name): _read_column(table[name]) for name in names}
        shapes = {getattr(column, "shape", None) or (len(column),) for column in cells.values()}
        if len(shapes) <= 1 and all(len(shape) == 1 for shape in shapes):
            return names, cells
    except LookupError, RuntimeError, TypeError, ValueError:
        pass  # such as a ragged list, or a single row
    raise SumError(
        "table must be a data frame, a dictionary of equally long columns, or a dense array with "
        "two dimensions."
    )


def _check_column_names(given: list[Any]) -> None:
    names = list(map(_column_name, given))
    size = len(encode(names))
    if len(names) > messages.MAX_COLUMNS or size > messages.MAX_COLUMN_BYTES:
        raise SumError(
            f"table has {len(names):,} columns with names of {size:,} bytes: pass at most "
            f"{messages.MAX_COLUMNS:,} columns with names of {messages.MAX_COLUMN_BYTES:,} bytes."
        )
    if len(set(names)) < len(names):
        raise SumError("table has two columns of the same name: rename or drop one.")


def _column_name(given: object) -> Column:
    name = _as_name(_plain(given), "The header of table")
    if isinstance(name, float):
        raise SumError(f"table has a column named {name}: name it by a text or a whole number.")
    return name


def _read_column(column: Any) -> Any:
    """Return an array, or else a library's column that does not begin with a number, unconverted.

    NumPy would give every text the room of the longest, and a data set would decode all its images.
    """
    if isinstance(column, (np.ndarray, list, tuple, str, bytes, Mapping, Set)) or is_tensor(column):
        return _as_array(column)
    if not isinstance(next(_present(column), 0), (Real, Decimal)):
        return column
    if getattr(getattr(column, "type", None), "index_type", None) is not None:
        column = column.to_pylist()  # NumPy would fill the gaps in a dictionary column of Arrow
    return _as_array(column)


def _as_array(value: Any) -> npt.NDArray[Any]:
    if isinstance(value, np.ma.MaskedArray):
        return np.where(value.mask, np.nan, np.asarray(value, float))
    if isinstance(value, (list, tuple)):  # numpy would turn numbers beside a text into texts
        return np.array(value, object)
    return np.asarray(tensor_to_array(value) if is_tensor(value) else value)


def _as_numbers(name: Column, cells: Any) -> Floats | None:
    """Return a column with NaN for its missing values; None if it has anything but numbers."""
    if not isinstance(cells, np.ndarray):
        return None
    if cells.dtype.kind == "O":
        values = [math.nan if _is_missing(each) else _plain(each) for each in cells]
        if not all(isinstance(each, (Real, Decimal)) for each in values):
            return None
        cells = np.array(values, float)
    if cells.dtype.kind not in "biuf":
        return None
    column: Floats = cells.astype(float, copy=False)
    with np.errstate(over="ignore"):
        if np.nansum(column**2) < FLOAT_LIMIT / 2:
            return column
    raise SumError(
        f"The column {quoted(name)} has values up to {np.nanmax(np.abs(column)):g}, but the sum of "
        f"their squares must stay below {FLOAT_LIMIT / 2:.1e}: leave it out, or scale it."
    )


def _label_name(label: object, cells: Mapping[Column, object]) -> Column:
    if isinstance(label, (str, int, np.integer)) and (name := _column_name(label)) in cells:
        return name
    columns = f" Its columns are {listed(cells, MAX_DESCRIBED)}." if cells else ""
    raise SumError(f"label is {quoted(label)}: pass the name of a column that table= has.{columns}")


def _read_label(name: Column, cells: Any) -> Floats:
    """Return the labels as numbers. A text gets a hash, which is the same at every site."""
    if (numbers := _as_numbers(name, cells)) is not None:
        return numbers

    def code(value: object) -> int:
        text = str(_as_name(value, f"The column {quoted(name)}"))
        return int.from_bytes(hashlib.sha256(text.encode()).digest()[:4], "big")

    return np.array(
        [math.nan if _is_missing(each) else code(each) for each in map(_plain, cells)], float
    )
