"""Repairs the invalid JSON that common serializers write for unusual values.

``JSON.stringify`` writes half a surrogate pair for a string that was cut inside an emoji, and Python's ``json`` writes
``NaN`` and ``Infinity``. msgspec rejects both. A client should not be disconnected for sending such a value, so a
decoder that fails to parse its input calls ``repair_json`` and tries again.
"""

from __future__ import annotations

import re
from typing import Final

_SURROGATE: Final = re.compile(rb"\\ud[89a-f]", re.IGNORECASE)
_ESCAPE: Final = re.compile(
    rb"\\(?:ud[89ab][0-9a-f]{2}\\ud[c-f][0-9a-f]{2}|((?-i:u)d[89a-f][0-9a-f]{2})|\\)", re.IGNORECASE
)
"""Matches a surrogate pair, a lone surrogate (group 1) or an escaped backslash."""
# The closing quote is optional because an unterminated string would otherwise be scanned again from every quote in it.
_STRING_OR_CONSTANT: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|(NaN|-?Infinity)', re.DOTALL)


def repair_json(data: bytes, replacement: bytes = rb"\ufffd") -> bytes:
    """Return ``data`` with lone surrogates replaced by ``replacement``, and NaN and infinities by null."""
    if _SURROGATE.search(data):
        data = _ESCAPE.sub(lambda match: replacement if match[1] else match[0], data)
    if b"NaN" in data or b"Infinity" in data:
        data = _STRING_OR_CONSTANT.sub(lambda match: b"null" if match[1] else match[0], data)
    return data
