"""The result of a dynamic authenticator, and the credentials that it obliges the client to prove.

A procedure either checks the client itself and returns no credential, or looks the user up and returns the expected
one. In the second case it has approved nothing, so a login whose method cannot prove that credential is refused. A
credential that is null or empty matches nothing: it belongs to an account without a password.
"""

from __future__ import annotations

import hmac
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from relay.core.auth.password_pool import PasswordCheckPool
from relay.core.auth.passwords import SaltedSecret
from relay.core.auth.wamp import WampCredentials
from relay.core.identity import Identity
from relay.dialects.challenge_auth import SaltedPassword
from relay.wire._masked_repr import masked_repr


class Principal(msgspec.Struct):
    """The result of an authenticator procedure. A procedure may instead return just the role as a string."""

    role: str = ""
    authid: str | None = None
    realm: str | None = None
    extra: Any = None
    secret: str | UnsetType | None = UNSET
    salt: str | None = None
    iterations: int = 1000
    keylen: int = 32
    ticket: str | UnsetType | None = UNSET
    authorized_keys: tuple[str, ...] | UnsetType | None = UNSET
    pubkey: str | UnsetType | None = UNSET
    stored_key: Any = msgspec.field(default=UNSET, name="stored-key")
    """Crossbar's credential for WAMP-SCRAM, which relay cannot check."""

    def __repr__(self) -> str:
        return masked_repr(self, "secret", "ticket", "stored_key")

    @property
    def expects_credential(self) -> bool:
        """Whether the procedure has left it to relay to check the client."""
        credentials = self.secret, self.ticket, self.authorized_keys, self.pubkey, self.stored_key
        return any(credential is not UNSET for credential in credentials)

    async def accepts_ticket(self, ticket: str, passwords: PasswordCheckPool, address: str) -> bool:
        """Return whether a client at ``address`` may log in with this ticket or password."""
        if isinstance(self.ticket, str):
            return hmac.compare_digest(self.ticket.encode(), ticket.encode())
        if self.secret and self.salt:
            return await passwords(SaltedSecret(self.iterations, self.keylen, self.salt, self.secret), ticket, address)
        if self.secret:
            return hmac.compare_digest(self.secret.encode(), ticket.encode())
        return not self.expects_credential

    def challenge_credentials(self, identity: Identity, presented_key: str) -> WampCredentials:
        """Return what a client must prove in a challenge. ``presented_key`` is the key that the procedure was shown."""
        salted = None
        if self.secret and self.salt:
            salted = SaltedPassword(self.iterations, self.keylen, self.salt, self.secret)
        keys = frozenset(key.lower() for key in self._accepted_keys(presented_key))
        return WampCredentials(identity, secret=self.secret or "", salted=salted, keys=keys)

    def _accepted_keys(self, presented_key: str) -> tuple[str, ...]:
        if isinstance(self.authorized_keys, tuple):
            return self.authorized_keys
        if self.pubkey:
            return (self.pubkey,)
        return () if self.expects_credential else (presented_key,)
