"""What a JSON Web Token says to the dialect: channels and infos. Nothing is verified here: the core gets the same
token, and what is read here counts only if the core accepts it.
"""

from __future__ import annotations

import base64
from typing import Any, Final

import msgspec

TOKEN_BYTES_MAX: Final = 65_536


class ServerSideSubscription(msgspec.Struct, frozen=True):
    """A subscription that the server wants: ``info`` is shown to others in the channel, ``data`` goes to the client;
    both also in base64. What else there is relay has rules for."""

    info: Any = None
    b64info: str = ""
    data: Any = None
    b64data: str = ""


class Claims(msgspec.Struct, frozen=True):
    """Of a connection token: ``channels`` and the keys of ``subs`` are subscribed for the client, ``info`` (or, in
    base64, ``b64info``) is shown to others, ``sub`` is the user. Of a subscription token: ``channel``, and ``info`` is
    for this channel. ``expire_at``: the end of the connection or subscription where that is not ``exp``; 0: never."""

    channels: tuple[str, ...] = ()
    subs: dict[str, ServerSideSubscription | None] = {}
    info: Any = None
    b64info: str = ""
    channel: str = ""
    sub: Any = ""
    exp: float | None = None
    expire_at: float | None = None

    @property
    def ends(self) -> float | None:
        """When what it allows is over, as Unix time; None: never."""
        return self.exp if self.expire_at is None else self.expire_at or None


NOTHING: Final = Claims()
_claims: Final = msgspec.json.Decoder(Claims).decode


def claims_of(token: str) -> Claims:
    """What it says; nothing, where it is none: the core refuses it."""
    parts = token.split(".")
    if len(parts) != 3 or len(token) > TOKEN_BYTES_MAX:
        return NOTHING
    try:
        claims = _claims(base64.urlsafe_b64decode(parts[1] + "=" * (-len(parts[1]) % 4)))
        subs = {name: _plain(own) for name, own in claims.subs.items()}
        return msgspec.structs.replace(claims, info=_value(claims.info, claims.b64info), subs=subs)
    except (ValueError, RecursionError):  # of base64, UTF-8 and JSON
        return NOTHING


def _plain(own: ServerSideSubscription | None) -> ServerSideSubscription:
    """Without base64."""
    if own is None:
        return ServerSideSubscription()
    return ServerSideSubscription(info=_value(own.info, own.b64info), data=_value(own.data, own.b64data))


def _value(value: Any, encoded: str) -> Any:
    return msgspec.json.decode(base64.b64decode(encoded)) if encoded else value
