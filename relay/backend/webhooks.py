"""Verifies the signature of a webhook request, and parses its events."""

from __future__ import annotations

import hmac
import re
import time
from typing import Any, Final

import msgspec

from relay.errors import BadBody, ConfigError, Unauthenticated

TOLERANCE_S: Final = 300.0
"""Older signatures are rejected, which limits how long a captured request can be replayed."""
_TIMESTAMP: Final = re.compile(r"[0-9]{1,12}")


class _Delivery(msgspec.Struct):
    events: list[dict[str, Any]]


def verify_webhook(
    secret: str | bytes, signature: str | None, body: bytes, *, tolerance_s: float = TOLERANCE_S
) -> list[dict[str, Any]]:
    """Check that a webhook request comes from relay, and return its events.

    Args:
        secret: The webhook's ``secret`` in the node's configuration.
        signature: The ``Relay-Signature`` header, or None if the request has none.
        body: The request's body exactly as received, not parsed and serialized again.

    Raises:
        Unauthenticated: If the signature is missing, wrong or too old. Respond with status 401.
        BadBody: If the body is correctly signed but is not a batch of events.
    """
    if not secret:
        raise ConfigError("the webhook secret is empty; pass the secret of the webhook in the node's configuration")
    if not isinstance(body, bytes | bytearray):
        raise TypeError(f"body must be the raw bytes of the request, not {type(body).__name__}")

    fields = {}
    for field in (signature or "").split(","):
        name, _, value = field.strip().partition("=")
        fields[name] = value
    timestamp = fields.get("t", "")
    digest = fields.get("v1", "")
    if not (_TIMESTAMP.fullmatch(timestamp) and digest and digest.isascii()):
        raise Unauthenticated("the Relay-Signature header is missing or malformed")

    key = secret.encode() if isinstance(secret, str) else secret
    expected_digest = hmac.new(key, f"{timestamp}.".encode() + body, "sha256").hexdigest()
    if not hmac.compare_digest(expected_digest, digest):
        raise Unauthenticated("the webhook's signature is wrong; check the secret, and pass the body unchanged")
    if abs(time.time() - int(timestamp)) > tolerance_s:
        raise Unauthenticated(f"the webhook's timestamp is off by more than {tolerance_s:g} s; check both clocks")

    try:
        return msgspec.json.decode(body, type=_Delivery).events
    except msgspec.DecodeError as error:
        raise BadBody(f"the webhook's body is not a batch of events: {error}") from None
