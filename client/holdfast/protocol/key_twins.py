"""The keys of a call whose arguments have equal values with other texts, such as `1.0` and `1`.

    time 0  a view gets `Region.EU`, a member of a `(str, Enum)`, and locks "stock/Region.EU"
    time 1  a task gets the same value from JSON as "eu", and locks "stock/eu"
    time 2  both change the same row

So the view also locks the *twin* of its *printed key*: the key with the plain text of each value (`plain_forms.py`). Equal
arguments have the same twin. The printed key stays locked, because f-strings and workers of release 0.8 take only that one.

Invariant: both are taken in one request, and count as one key wherever the number of keys has a meaning for the program.

`grant.key` and a reader's `fence` are those of the printed key. A call with `reentrant=True` may run inside a lock that has its
printed keys or its twins.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast import wire
from holdfast.protocol.key_validation import is_too_long

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


class TwinnedKeys(tuple[str, ...]):
    """The printed keys of a call, followed by their twins. Keys without a twin are an ordinary tuple."""

    twin_by_key: Mapping[str, str]
    """The twin of each printed key, which is that key itself if its values are plain."""


def add_twins(twin_by_key: Mapping[str, str]) -> tuple[str, ...]:
    """Return the printed keys, which are those of `twin_by_key`, followed by the twins that differ from them."""
    if all(key == twin for key, twin in twin_by_key.items()):
        return tuple(twin_by_key)
    fitted = {key: twin if twin == key else _fit(twin) for key, twin in twin_by_key.items()}
    keys = TwinnedKeys(dict.fromkeys([*fitted, *fitted.values()]))
    keys.twin_by_key = fitted
    return keys


def _fit(twin: str) -> str:
    """Return `twin`, or its beginning and its hash if it is too long for a key. The printed key may be much shorter."""
    if not is_too_long(twin):
        return twin
    import hashlib

    encoded = twin.encode(errors="surrogatepass")
    end = f"#{hashlib.sha256(encoded).hexdigest()}"
    return encoded[: wire.KEY_BYTES_MAX - len(end)].decode(errors="ignore") + end


def map_twins(keys: tuple[str, ...]) -> Mapping[str, str]:
    """Return the twin of each printed key among `keys`."""
    return keys.twin_by_key if isinstance(keys, TwinnedKeys) else {key: key for key in keys}


def list_printed_keys(keys: tuple[str, ...]) -> tuple[str, ...]:
    """Return `keys` without the twins that were added to them."""
    return tuple(keys.twin_by_key) if isinstance(keys, TwinnedKeys) else keys


def list_plain_keys(keys: tuple[str, ...]) -> tuple[str, ...]:
    """Return `keys` with each printed key replaced by its twin."""
    return tuple(dict.fromkeys(map_twins(keys).values()))


def is_one_key(keys: tuple[str, ...]) -> bool:
    """Return whether `keys` are one key, or different texts of one."""
    return len(list_plain_keys(keys)) == 1


def select_with_twins(keys: tuple[str, ...], chosen: Collection[str]) -> list[str]:
    """Return the `chosen` keys, and those among `keys` that are other texts of them."""
    twins = map_twins(keys)
    wanted = {twins.get(key, key) for key in chosen}
    return list(dict.fromkeys([*chosen, *(key for key in keys if twins.get(key, key) in wanted)]))
