"""The optional end of a TURN username, which names the signing key and the token of the session that asked for it.

::

    EXPIRY:REALM/USER?key=KEY_ID&token=TOKEN_ID&owner=USER&issued=UNIX_TIME&login=UNIX_TIME

The password is a signature of the whole username, so a client cannot change the claims.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlencode


class TurnClaims(NamedTuple):
    """The claims of a username. Except for ``key_id``, they mean the same as in ``Identity``."""

    realm: str
    token_id: str
    owner: str
    issued_at: float | None
    key_id: str = ""
    authenticated_at: float | None = None

    @property
    def login_id(self) -> str:
        """Always "", because only event streams have one, and they cannot ask for TURN credentials."""
        return ""


def key_id_of(key: bytes) -> str:
    """Return the public name of a node's random key."""
    return hashlib.sha256(key).hexdigest()[:8]


def encode_claims(user: str, login: TurnClaims | None, key_id: str) -> str:
    """Return the text to append to the username of ``user``, which is empty if there is nothing to claim."""
    claims = {}
    if key_id:
        claims["key"] = key_id
    if login is not None:
        if login.token_id:
            claims["token"] = login.token_id
        if login.owner and login.owner != user:
            claims["owner"] = login.owner
        if login.issued_at is not None:
            claims["issued"] = str(login.issued_at)
        if login.authenticated_at is not None:
            claims["login"] = str(login.authenticated_at)
    return f"?{urlencode(claims)}" if claims else ""


def parse_claims(username: str) -> TurnClaims:
    """Return the claims of any username, with defaults for those that are missing or malformed."""
    account, _, query = username.partition(":")[2].partition("?")
    realm, user = account.split("/", 1) if "/" in account else ("default", account)
    claims = dict(parse_qsl(query))
    return TurnClaims(
        key_id=claims.get("key", ""),
        realm=unquote(realm),
        token_id=claims.get("token", ""),
        owner=claims.get("owner", unquote(user)),
        issued_at=_parse_time(claims.get("issued", "")),
        authenticated_at=_parse_time(claims.get("login", "")),
    )


def _parse_time(text: str) -> float | None:
    try:
        return float(text)
    except ValueError:
        return None
