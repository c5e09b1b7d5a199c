"""Decodes CBOR without interpreting its tags, and converts tagged values for receivers that do not use CBOR.

cbor2's built-in tag decoders follow references, compile regular expressions and do arithmetic on numbers of any size.
With them, a few bytes of input could cost minutes of CPU time and gigabytes of memory.
"""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final

import cbor2

from relay.dialects.wamp.cbor_keys import check_cbor_keys
from relay.wire.map_keys import UNCHECKED_BYTES_MAX

SELF_DESCRIBED: Final = 55799
"""The optional marker at the start of a CBOR document."""
TIME_AS_TEXT: Final = 0
TIME_AS_NUMBER: Final = 1
UUID: Final = 37
SCALAR_TAGS: Final = frozenset((TIME_AS_TEXT, TIME_AS_NUMBER, 2, 3, UUID))
"""The tags for timestamps, large integers and UUIDs. They are cheap to interpret if their content is a short scalar."""
SCALAR_BYTES_MAX: Final = 512
CACHED_SCALARS_MAX: Final = 2048
"""Enough for all tagged scalars of up to three bytes, of which a message can have the most."""
YEAR_DIGITS: Final = 4
UUID_BYTES: Final = 16
DECIMAL: Final = 4
_MAP_OF_ONE: Final = b"\xa1"
_NULL: Final = b"\xf6"
REFERENCE_TAGS: Final = frozenset((25, 29))
"""The tags that refer to an earlier string or value. Resolving them can make the data grow exponentially."""


class _OpaqueTags(dict[int, Callable[..., Any]]):
    """Overrides cbor2's decoder for every tag with one that returns a ``CBORTag``."""

    def __missing__(self, tag: int) -> Callable[..., Any]:
        if tag == SELF_DESCRIBED:
            raise KeyError(tag)  # cbor2 then uses its own decoder.
        return _keep_tag(tag)


def _keep_tag(tag: int) -> Callable[..., Any]:
    return lambda value, immutable: cbor2.CBORTag(tag, value)


# The tags of up to two bytes, of which a message can have the most, need no call of ``__missing__``.
_OPAQUE_TAGS: Final = _OpaqueTags({tag: _keep_tag(tag) for tag in range(256)})


def loads(data: bytes) -> Any:
    """Decode ``data``, leaving tagged values as ``CBORTag`` and replacing invalid UTF-8."""
    if len(data) > UNCHECKED_BYTES_MAX:
        try:
            return cbor2.loads(data, semantic_decoders=_OPAQUE_TAGS, str_errors="replace", strict_hashable_types=True)
        except cbor2.CBORDecodeError:
            # Either a key is not a string, or the data is malformed, which is reported again below.
            check_cbor_keys(data, SCALAR_TAGS, _hash_key)
    return _decode(data)


def _decode(data: bytes) -> Any:
    return cbor2.loads(data, semantic_decoders=_OPAQUE_TAGS, str_errors="replace")


def _hash_key(encoded: bytes) -> int:
    """Return the hash of a key. It is decoded in a map of its own, because only keys are made hashable."""
    (key,) = _decode(_MAP_OF_ONE + encoded + _NULL)
    return hash(key)


def decode_tagged(tagged: cbor2.CBORTag) -> Any:
    """Return the value that ``tagged`` represents. If the tag is unknown or misused, return the content as it is.

    Raises ``ValueError`` for a reference.
    """
    tag = tagged.tag
    content = tagged.value
    if tag in REFERENCE_TAGS:
        raise ValueError(f"CBOR tag {tag} is not supported; turn off value sharing and string references")
    if tag in SCALAR_TAGS:
        return _decode_scalar(tag, content) if _may_fit(tag, content) else content
    try:
        if tag == DECIMAL and type(content) in (list, tuple):
            exponent, mantissa = content
            if isinstance(mantissa, cbor2.CBORTag):
                mantissa = decode_tagged(mantissa)
            if type(exponent) is int and type(mantissa) is int:
                return Decimal(f"{mantissa}e{exponent}")
    except ArithmeticError, ValueError:
        return content
    return content


def _may_fit(tag: int, content: Any) -> bool:
    """Return whether ``content`` can be valid for one of the ``SCALAR_TAGS``. cbor2 is slow to report an error."""
    kind = type(content)
    if tag == TIME_AS_NUMBER:
        return kind is int or kind is float
    if tag == TIME_AS_TEXT:
        return kind is str and YEAR_DIGITS < len(content) <= SCALAR_BYTES_MAX and content[:YEAR_DIGITS].isdigit()
    return kind is bytes and (len(content) == UUID_BYTES if tag == UUID else len(content) <= SCALAR_BYTES_MAX)


@lru_cache(CACHED_SCALARS_MAX, typed=True)
def _decode_scalar(tag: int, content: float | str | bytes) -> Any:
    try:
        data = cbor2.dumps(cbor2.CBORTag(tag, content))
        return cbor2.loads(data) if len(data) <= SCALAR_BYTES_MAX else content
    except cbor2.CBORError, ArithmeticError, ValueError:
        return content
