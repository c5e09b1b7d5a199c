"""Refuses map keys that would make decoding take quadratic time, before a decoder puts them into a dictionary.

Python randomizes the hashes of strings, but not those of tuples and numbers. A sender can therefore choose any number
of composite keys (arrays, maps and CBOR tags) or long integers with one hash, and each is compared with all the others.

Callers skip these checks for data of up to ``UNCHECKED_BYTES_MAX``. A refusal is a ``msgspec.DecodeError``, so they
report it like any other malformed input.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from types import GenericAlias
from typing import Any, Final

import msgspec
from msgspec import inspect

from relay.wire import kinds

UNCHECKED_BYTES_MAX: Final = 4096
"""Data of this size takes only milliseconds to decode, whatever its keys are."""
FREE_COMPOSITE_KEYS: Final = 16
"""Up to this many keys of a map may have the same hash without counting towards ``KEY_BYTES_MAX``."""
KEY_BYTES_MAX: Final = 16_384
"""The total size of all other keys with equal hashes in one message. Long keys are slow to compare."""
EQUAL_HASHES_MAX: Final = 64
"""The number of different long integers in a JSON body that may have the same hash."""
CACHED_TYPES_MAX: Final = 1024

_OPEN_TYPES: Final = (inspect.AnyType, inspect.CustomType, inspect.RawType, inspect.SetType, inspect.FrozenSetType)
"""The types whose values are hashed, or are decoded later in a way that is not known here."""

# The size of the decoder's type doubles with each level.
_PLAIN_DEPTH: Final = 6
# Only a few shorter integers can have the same hash. By default, Python refuses to parse longer ones.
_LONG_INTEGER: Final = re.compile(rb"[0-9]{20,4300}")
_DIGITS_TO_ZERO: Final = bytes.maketrans(b"123456789", b"000000000")
_validate_msgpack: Final = msgspec.msgpack.Decoder(msgspec.Raw).decode


class KeyBudget:
    """Adds up the keys in one message that count towards ``KEY_BYTES_MAX``."""

    def __init__(self) -> None:
        self._used_bytes = 0

    def charge(self, key_bytes: int) -> None:
        """Add keys of this size. Raises ``msgspec.DecodeError`` if the total is over the limit."""
        self._used_bytes += key_bytes
        if self._used_bytes > KEY_BYTES_MAX:
            raise msgspec.DecodeError(
                f"one message may have at most {KEY_BYTES_MAX} bytes of keys with equal hashes; use strings as keys, "
                "or send a list of pairs"
            )

    def charge_collisions(self, hashes: Sequence[int], size_of: Callable[[int], int]) -> None:
        """Charge those keys of one map whose hash is not rare. ``size_of`` returns the size of the key at an index."""
        counts = Counter(hashes)
        for index, value in enumerate(hashes):
            if counts[value] > FREE_COMPOSITE_KEYS:
                self.charge(size_of(index))


def check_body_keys(body: bytes, codec: int, type_: Any) -> None:
    """Raise ``msgspec.DecodeError`` if the keys in ``body`` are too costly to decode as ``type_``."""
    if not _hashes_chosen_keys(type_):
        return
    if codec == kinds.MSGPACK:
        check_msgpack_keys(body)
    elif codec in (kinds.JSON, kinds.WAMP) and type_ is not Any:
        _check_json_integers(bytes(body))


def _hashes_chosen_keys(type_: Any) -> bool:
    """Return whether decoding as ``type_`` can hash anything but strings. A struct of plain fields cannot."""
    try:
        return _inspect_type(type_)
    except TypeError:
        return True  # The annotation is not hashable, or only pydantic supports it.


@lru_cache(CACHED_TYPES_MAX)
def _inspect_type(type_: Any) -> bool:
    pending: list[Any] = [inspect.type_info(type_)]
    seen = set()  # A struct can contain itself.
    while pending:
        part = pending.pop()
        if isinstance(part, _OPEN_TYPES):
            return True
        if isinstance(part, inspect.DictType) and not isinstance(part.key_type, inspect.StrType):
            return True
        if isinstance(part, tuple):
            pending += part
        elif isinstance(part, inspect.Type | inspect.Field) and id(part) not in seen:
            seen.add(id(part))
            pending += msgspec.structs.astuple(part)
    return False


def check_msgpack_keys(data: bytes) -> None:
    """Raise ``msgspec.DecodeError`` if ``data`` is malformed or has too many composite keys."""
    try:
        _plain_decoder()(data)
    except msgspec.ValidationError, UnicodeDecodeError:
        _check_unusual_msgpack(data)


def decode_untyped_msgpack(data: bytes) -> Any:
    """Check the keys in ``data`` and decode it. For ordinary data, one pass does both."""
    try:
        return _plain_decoder()(data)
    except msgspec.ValidationError:
        _check_unusual_msgpack(data)
    return msgspec.msgpack.decode(data)


@cache
def _plain_decoder() -> Callable[[bytes], Any]:
    """Return a decoder for JSON's types with string or integer keys, nested up to ``_PLAIN_DEPTH`` levels.

    It raises ``msgspec.ValidationError`` for anything else. msgspec allows no union of ``str`` and ``bytes``.
    """
    scalar: Any = str | int | float | bool | None
    value = scalar
    for _ in range(_PLAIN_DEPTH):
        value = scalar | GenericAlias(list, value) | GenericAlias(dict, (str | int, value))
    return msgspec.msgpack.Decoder(value).decode


def _check_unusual_msgpack(data: bytes) -> None:
    # This must come first: msgpack allocates each array at its declared length, even if the data ends before that.
    _validate_msgpack(data)
    try:
        # Timestamps become floats, because msgpack's own class for them is hashed as a tuple.
        _unpack(data, timestamp=1)
    except TypeError:
        # msgpack decodes arrays as lists, which are not hashable, so it has stopped at the first composite key.
        _count_msgpack_keys(data)


def _count_msgpack_keys(data: bytes) -> None:
    budget = KeyBudget()

    def charge_map(pairs: list[tuple[Any, Any]]) -> tuple[()]:
        if len(pairs) > FREE_COMPOSITE_KEYS and sum(type(key) is tuple for key, _ in pairs) > FREE_COMPOSITE_KEYS:
            # Plain keys count too, because they can have the same hash as the composite ones.
            hashes = [hash(key) for key, _ in pairs]
            budget.charge_collisions(hashes, lambda index: len(msgspec.msgpack.encode(pairs[index][0])))
        return ()

    # Arrays become tuples and timestamps datetimes, so that each key has the hash that it will have with msgspec.
    _unpack(data, object_pairs_hook=charge_map, use_list=False, timestamp=3)


def _unpack(data: bytes, **options: Any) -> None:
    """Parse ``data`` with the msgpack library, which unlike msgspec can leave the keys of a map unhashed."""
    # Imported lazily: many processes never decode a large MessagePack body.
    import msgpack

    try:
        msgpack.unpackb(data, raw=True, strict_map_key=False, ext_hook=lambda code, data: None, **options)
    except msgspec.DecodeError:
        raise
    except (ValueError, OverflowError) as error:
        raise msgspec.DecodeError(f"MessagePack data is malformed: {error!r}") from None


def _check_json_integers(text: bytes) -> None:
    """Refuse long integers with equal hashes, which a type such as ``dict[int, str]`` or ``set[int]`` would hash."""
    if b"\\" in text:
        # The digits of a key can be written as the escapes \u0030 to \u0039.
        text = text.replace(b"\\u003", b"")
    if b"0" * 20 not in text.translate(_DIGITS_TO_ZERO):
        return

    hashes = Counter(hash(int(digits)) for digits in set(_LONG_INTEGER.findall(text)))
    if max(hashes.values()) > EQUAL_HASHES_MAX:
        raise msgspec.DecodeError(
            f"at most {EQUAL_HASHES_MAX} integers of 20 or more digits may have the same hash; send fewer at a time"
        )
