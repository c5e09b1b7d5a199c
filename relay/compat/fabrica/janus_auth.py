"""Authenticates tokens issued by the Janus account service.

A token is a protobuf message, encrypted with AES-GCM and encoded in URL-safe base64. Field 3 is the account, which
becomes the user name. Field 5 is the expiry in Unix time.
"""

from __future__ import annotations

import base64
from collections.abc import Callable
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from relay.compat.fabrica.protocol.keys import decrypt
from relay.config.auth import JanusTokens
from relay.core.auth.grant import Declined, Grant, check_configured_patterns, check_permit, identity_of, secret_text
from relay.core.auth.sources import ConfiguredAuthenticator, Entry, source_name
from relay.core.identity import Identity
from relay.errors import ConfigError, Expired, Unauthenticated
from relay.interfaces import IPeer
from relay.wire.handshake import Hello
from relay.wire.protobuf_fields import FlatMessage, Malformed

NAME: Final = "janus"
ACCOUNT_FIELD: Final = 3
EXPIRY_FIELD: Final = 5


class JanusAuthenticator(ConfiguredAuthenticator):
    """Authenticates Janus clients by their token. Raises ``ConfigError`` if the configuration is invalid."""

    name = NAME

    def __init__(self, config: JanusTokens, unix_time: Callable[[], float]) -> None:
        check_permit(config.permissions, "auth.janus")
        check_configured_patterns(config.subscriptions, "auth.janus.subscriptions")
        try:
            self._cipher = AESGCM(secret_text(config.key, "auth.janus.key").encode())
        except ValueError:
            raise ConfigError("auth.janus.key: expected 16, 24 or 32 characters") from None

        self.source = source_name(NAME, str(config.key))
        self.entry = Entry(config.permissions, config.subscriptions, authrole=config.authrole)
        self._config = config
        self._unix_time = unix_time

    def authenticate(self, hello: Hello, peer: IPeer) -> Identity | None:
        """Return the identity of the token's account.

        The next authenticator is tried if the client is not a Janus client, has no token, or has a token that cannot be
        decrypted.
        """
        if peer.dialect != NAME or not hello.token:
            return None

        try:
            plaintext = decrypt(self._cipher, base64.urlsafe_b64decode(hello.token))
        except ValueError:
            plaintext = None
        if plaintext is None:
            raise Declined("the token was not encrypted with auth.janus.key")

        try:
            fields = FlatMessage(plaintext)
            account = fields.number(ACCOUNT_FIELD)
            expires_at = fields.number(EXPIRY_FIELD)
        except Malformed as error:
            raise Unauthenticated(f"the token cannot be read: {error}") from None
        if expires_at < self._unix_time():
            raise Expired("the token has expired")
        if not account:
            raise Unauthenticated("the token names no account")

        grant = Grant(account, subscriptions=self._config.subscriptions)
        return identity_of(grant, method=NAME, permit=self._config.permissions, authrole=self._config.authrole)
