"""Creates JSON Web Tokens from a configured secret, for testing and for operators.

This works only for issuers with a shared secret. For other issuers, relay has only the public key.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from relay.config._permission_lists import nest_lists
from relay.config.auth import Jwt
from relay.errors import ConfigError

ID_BYTES: Final = 9


def find_issuer(entries: Iterable[Jwt], name: str) -> Jwt:
    """Return the ``auth.jwt`` entry to sign with. Raises ``ConfigError``.

    ``name`` may be "" if only one entry has a secret.
    """
    with_secret = [entry for entry in entries if entry.secret is not None and entry.token_kind != "subscription"]
    matching = [entry for entry in with_secret if name in ("", entry.name)]
    if len(matching) == 1:
        return matching[0]

    names = ", ".join(entry.name for entry in with_secret)
    if not names:
        raise ConfigError(
            "auth.jwt: no entry has a secret, which relay needs to sign tokens; add an HS256 entry with one"
        )
    raise ConfigError(f"issuer: one of {names} is needed" + (f", not {name!r}" if name else ""))


def make_token(
    entry: Jwt, user: str, permissions: Mapping[Any, Sequence[str]], lifetime_s: float, now: float, realm: str = ""
) -> tuple[str, dict[str, Any]]:
    """Create a token and return it with its claims.

    Args:
        permissions: Patterns by the dotted name of their list. If empty, the entry's default permissions apply.
    """
    from jwt import Key, encode  # imported lazily because it is slow to load

    claims: dict[str, Any] = {
        entry.user_claim: user,
        "iat": now,  # Without its fraction, the token would look older than a logout in the same second.
        "exp": int(now + lifetime_s),
        "jti": secrets.token_urlsafe(ID_BYTES),
    }
    optional_claims = {
        "aud": entry.audience,
        "iss": entry.issuer,
        entry.realm_claim: realm,
        entry.permissions_claim: nest_lists(permissions),
    }
    claims |= {name: value for name, value in optional_claims.items() if value}
    for name, expected in entry.required_claims.items():
        claims.setdefault(name, expected[0] if isinstance(expected, tuple) else expected)
    return encode(claims, Key.load(str(entry.secret), entry.algorithms[0])), claims
