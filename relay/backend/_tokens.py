"""Signs the tokens with which clients connect and subscribe."""

from __future__ import annotations

import copy
import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Self

import jwt

from relay.backend._options import describe_unknown_option
from relay.backend._realms import SignedRealms, choose_realm
from relay.errors import ConfigError
from relay.wire.names import EVERY_REALM, check_name, check_pattern

TOKEN_LIFETIME_S: Final = 600.0
SECRET_BYTES_MIN: Final = 32
"""The minimum length of an HS256 secret that a node accepts."""
_KNOWN_CLAIMS: Final = frozenset(
    {"realm", "subscriptions", "device", "channel", "sub", "exp", "nbf", "iat", "aud", "iss", "jti"}
)
"""The claims that a node reads by default, which may be passed as keyword arguments."""


class TokenSigner:
    """The methods of both back ends that make no request.

    Attributes:
        realm_name: The name that was given to ``realm``, or "".
    """

    def __init__(self, secret: str | bytes, algorithm: str, audience: str, issuer: str) -> None:
        self._secret = secret.encode() if isinstance(secret, str) else secret
        if 0 < len(self._secret) < SECRET_BYTES_MIN:
            raise ConfigError(f"secret: it has {len(self._secret)} bytes, but at least {SECRET_BYTES_MIN} are needed")
        self._algorithm = algorithm
        self._claims = {name: value for name, value in (("aud", audience), ("iss", issuer)) if value}
        self._signed_realms = SignedRealms()
        self.realm_name = ""

    def realm(self, name: str) -> Self:
        """Return a back end whose requests, tokens and logouts are all in the realm (tenant) ``name``.

        It shares this one's connections, and costs so little that you can make one for each request. The API key must
        have that realm or ``realm: "*"``. The name ``*`` stands for all realms, for logouts and for a ``Worker``.
        """
        if not isinstance(name, str) or not name:
            raise ConfigError(f"realm: expected a non-empty string, not {name!r}; convert a numeric ID with str()")
        tenant = copy.copy(self)
        tenant.realm_name = choose_realm(self.realm_name, name)
        return tenant

    def _in_realm(self, fields: dict[str, Any]) -> dict[str, Any]:
        """Return the fields of a request, with this back end's realm."""
        if not self.realm_name:
            return fields
        return {**fields, "realm": choose_realm(self.realm_name, fields.get("realm", ""))}

    def token(
        self,
        user: str,
        *,
        permissions: Mapping[str, Sequence[str] | Mapping[str, Sequence[str]]] | None = None,
        lifetime_s: float = TOKEN_LIFETIME_S,
        claims: Mapping[str, Any] | None = None,
        **known_claims: Any,
    ) -> str:
        """Sign a token with which a client connects as ``user``. This makes no request.

        Args:
            permissions: The name patterns that are allowed for each action, such as ``{"subscribe": ["team.42.**"]}``.
                They replace the permissions in the node's configuration, and have the same form, including sections
                such as ``{"deny": {"subscribe": ["team.42.staff"]}}``.
            claims: Your application's own claims, such as ``{"plan": "gold"}``.
            known_claims: Other claims that relay reads: ``realm``, ``subscriptions``, ``device``, ``channel``, and the
                registered ones, such as ``jti``. Any other name raises ``ConfigError``.
        """
        _check_claim_names("token", known_claims, "permissions")
        if not self._secret:
            raise ConfigError("signing a token needs Backend(secret=...), with the secret of the node's auth.jwt entry")
        if not isinstance(user, str) or not user:
            raise ConfigError(f"user: expected a non-empty string, not {user!r}; convert a numeric ID with str()")
        if permissions is not None:
            known_claims["permissions"] = _validate_permissions(permissions)

        now = time.time()
        # iat keeps its fraction, so that log_out can tell apart the tokens of one second.
        standard_claims = {"sub": user, "iat": now, "exp": int(now + lifetime_s), "jti": secrets.token_urlsafe(9)}
        payload = {**standard_claims, **self._claims, **(claims or {}), **known_claims}
        realm = choose_realm(self.realm_name, payload.get("realm", ""))
        if realm == EVERY_REALM:
            raise ConfigError("a token is for one realm, and cannot be for *; sign it with backend.realm(NAME)")
        if realm:
            payload["realm"] = realm

        try:
            token = jwt.encode(payload, jwt.Key.load(self._secret, self._algorithm))
        except (jwt.PyJWTError, ValueError) as error:
            raise ConfigError(f"cannot sign with this secret and the algorithm {self._algorithm}: {error}") from None
        self._signed_realms.add(realm)
        return token

    def subscription_token(
        self,
        user: str,
        channel: str,
        *,
        publish: bool = False,
        lifetime_s: float = TOKEN_LIFETIME_S,
        claims: Mapping[str, Any] | None = None,
        **known_claims: Any,
    ) -> str:
        """Sign a token that admits ``user`` to one private channel, with its history and presence.

        Args:
            publish: Whether the user may also publish to the channel.
            claims: Your application's own claims. These and ``known_claims`` are as for ``token``.
        """
        _check_claim_names("subscription_token", known_claims, "publish")
        check_name(channel)
        permissions = {"publish": [channel]} if publish else None
        return self.token(
            user, permissions=permissions, lifetime_s=lifetime_s, claims=claims, channel=channel, **known_claims
        )


def _check_claim_names(method: str, names: Iterable[str], own_parameter: str) -> None:
    problem = describe_unknown_option(method, names, _KNOWN_CLAIMS | {own_parameter, "lifetime_s", "claims"})
    if problem:
        raise ConfigError(f"{problem} Pass a claim of your own in the dictionary `claims`")


def _validate_permissions(permissions: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Check the patterns in ``permissions``. Only the node knows which lists exist, since it may be newer."""
    validated: dict[str, Any] = {}
    for name, value in permissions.items():
        if isinstance(value, Mapping):
            validated[name] = _validate_permissions(value, f"{prefix}{name}.")
        else:
            validated[name] = _validate_patterns(prefix + name, value)
    return validated


def _validate_patterns(action: str, patterns: Sequence[str]) -> list[str]:
    # A string is a sequence too: "room.*" would become one pattern per character, including "*".
    if isinstance(patterns, str):
        raise ConfigError(f"permissions: {action} needs a list of patterns, such as [{patterns!r}]")
    for pattern in patterns:
        check_pattern(pattern)
    return list(patterns)
