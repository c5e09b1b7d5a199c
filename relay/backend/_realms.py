"""Keeps a back end's requests and tokens in the same realm."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from relay.errors import ConfigError
from relay.wire.names import EVERY_REALM

UNCHECKED_MAX: Final = 3
"""A key for one realm fits only that name and "", so this many different ones always include a misfit."""


class SignedRealms:
    """The realms for which a back end has signed tokens, until its API key is known to act in them.

    Signing makes no request, so the next request is preceded by one for ``whoami``. A misfit is asked about again each
    time, so that requests work as soon as the operator has corrected the key.

    Attributes:
        unchecked: The realms that have yet to be compared with the key's. "" stands for a token that names none.
    """

    def __init__(self) -> None:
        self.unchecked: set[str] = set()
        self._fitting: set[str] = set()
        self._fits_all = False

    def add(self, realm: str) -> None:
        """Note that a token has been signed for ``realm``."""
        if not self._fits_all and realm not in self._fitting and len(self.unchecked) < UNCHECKED_MAX:
            self.unchecked.add(realm)

    def check(self, caller: Mapping[str, Any]) -> None:
        """Compare the realms with a reply to ``whoami``. Raises ``ConfigError`` if the key cannot act in one."""
        key_realm = caller["realm"]
        self._fits_all = key_realm in ("", EVERY_REALM)
        for realm in self.unchecked.copy():  # Another thread may be signing.
            fits = realm == key_realm if realm else caller["is_listener_realm"]
            if not fits and not self._fits_all:
                raise ConfigError(_describe_misfit(realm, key_realm))
            self._fitting.add(realm)
            self.unchecked.discard(realm)


def _describe_misfit(realm: str, key_realm: str) -> str:
    problem = f"its API key acts in the realm {key_realm}, so messages and logouts would miss the user"
    if not realm:
        return f"this back end has signed a token without a realm, but {problem}; use backend.realm({key_realm!r})"
    remedy = f'give the key `realm: "*"` (api.keys), and use backend.realm({realm!r})'
    return f"this back end has signed a token for the realm {realm}, but {problem}; {remedy}"


def choose_realm(own: str, named: str) -> str:
    """Return the realm of a request or token that names ``named``, from a back end that is in the realm ``own``."""
    if named and own not in ("", EVERY_REALM, named):
        raise ConfigError(
            f"this back end is in the realm {own}; for {named}, call realm() on the one that it came from"
        )
    return named or own
