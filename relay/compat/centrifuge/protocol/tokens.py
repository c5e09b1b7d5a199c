"""Reads Centrifuge's claims, such as channels and client info, from a JSON Web Token.

Nothing is verified here. The core receives the same token, and the claims take effect only if it verifies it.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.

If a subscription token names another ``client``, the connection gets error 109, so that its SDK fetches a new token.
"""

from __future__ import annotations

import base64
from typing import Any, Final

import msgspec

TOKEN_BYTES_MAX: Final = 65_536


class ServerSideSubscription(msgspec.Struct, frozen=True):
    """The options of a server-side subscription.

    Centrifuge defines further options. They are ignored, because relay's channel rules apply instead.

    Attributes:
        info: Shown to other subscribers. It may be given in base64 as ``b64info`` instead.
        data: Sent to the client. It may be given in base64 as ``b64data`` instead.
    """

    info: Any = None
    b64info: str = ""
    data: Any = None
    b64data: str = ""


class Claims(msgspec.Struct, frozen=True):
    """The claims of a connection token or a subscription token.

    Attributes:
        channels: Channels to subscribe the client to, in addition to the keys of ``subs``.
        info: Connection or channel info shown to other clients. It may be given in base64 as ``b64info`` instead.
        channel: The channel of a subscription token.
        client: The only connection that may use a subscription token.
        sub: The user.
        expire_at: Overrides ``exp`` as the expiry of the connection or subscription. 0 means never.
    """

    channels: tuple[str, ...] = ()
    subs: dict[str, ServerSideSubscription | None] = {}
    info: Any = None
    b64info: str = ""
    channel: str = ""
    client: Any = ""
    sub: Any = ""
    exp: float | None = None
    expire_at: float | None = None

    @property
    def expiry_time(self) -> float | None:
        """The Unix time at which the connection or subscription expires, or None for never."""
        if self.expire_at is None:
            return self.exp
        return self.expire_at or None


NO_CLAIMS: Final = Claims()
_decode_claims: Final = msgspec.json.Decoder(Claims).decode


def read_unverified_claims(token: str) -> Claims:
    """Decode a token's claims. A malformed token yields empty claims, and the core will reject it."""
    parts = token.split(".")
    if len(parts) != 3 or len(token) > TOKEN_BYTES_MAX:
        return NO_CLAIMS

    payload = parts[1]
    padding = "=" * (-len(payload) % 4)
    try:
        claims = _decode_claims(base64.urlsafe_b64decode(payload + padding))
        subs = {name: decode_subscription(options) for name, options in claims.subs.items()}
        return msgspec.structs.replace(claims, info=_plain_or_base64(claims.info, claims.b64info), subs=subs)
    except ValueError, RecursionError:  # Invalid base64, UTF-8 or JSON.
        return NO_CLAIMS


def decode_subscription(options: ServerSideSubscription | None) -> ServerSideSubscription:
    """Decode the base64 fields of a server-side subscription."""
    if options is None:
        return ServerSideSubscription()
    return ServerSideSubscription(
        info=_plain_or_base64(options.info, options.b64info), data=_plain_or_base64(options.data, options.b64data)
    )


def _plain_or_base64(value: Any, encoded: str) -> Any:
    """Return the JSON value in ``encoded``, or ``value`` if ``encoded`` is not JSON in padded base64."""
    if not encoded:
        return value
    try:
        data = base64.b64decode(encoded)
        return msgspec.json.decode(data)
    except ValueError:
        return value  # Centrifuge allows any bytes here. relay cannot carry them, but the other claims still apply.
