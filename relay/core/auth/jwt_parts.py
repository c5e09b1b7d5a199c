"""Splits and decodes JSON Web Tokens (RFC 7515) that are in canonical, unpadded base64, as nearly all are.

PyJWT scans each part character by character, and does so once for the header and again for the signature. For a token
with permissions, that costs more than half as much as verifying an Ed25519 signature. Tokens in any other form are
left to PyJWT. A property test compares the two implementations.
"""

from __future__ import annotations

import binascii
from typing import Final, NamedTuple

_TO_STANDARD: Final = bytes.maketrans(b"-_", b"+/")
_TO_URL_SAFE: Final = bytes.maketrans(b"+/", b"-_")


class TokenParts(NamedTuple):
    """The parts of a token that has not been verified.

    Attributes:
        header: The header, still encoded and not validated.
        signed: The bytes that the signature covers.
    """

    header: bytes
    payload: bytes
    signature: bytes
    signed: bytes


def split(token: str) -> TokenParts | None:
    """Return the parts of ``token``, or None if it is not in the usual form."""
    try:
        data = token.encode("ascii")
        header, payload, signature = data.split(b".")
        return TokenParts(header, _decode(payload), _decode(signature), data[: -len(signature) - 1])
    except ValueError:
        return None


def _decode(part: bytes) -> bytes:
    """Decode URL-safe base64. Raises ``ValueError`` unless ``part`` is the one unpadded encoding of the result."""
    data = binascii.a2b_base64(part.translate(_TO_STANDARD) + b"==")
    if binascii.b2a_base64(data).translate(_TO_URL_SAFE, b"=\n") != part:
        raise ValueError("not canonical base64")
    return data
