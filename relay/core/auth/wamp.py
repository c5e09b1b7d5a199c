"""Challenge-response authentication for WAMP and MQTT clients, and WAMP tickets, configured in ``auth.wamp``.

Other protocols and other kinds of credentials are left to the next authenticator. Unknown users are challenged like
known ones, so that the response does not reveal which users exist.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import os
import re
from collections.abc import Callable, Coroutine
from datetime import UTC, datetime
from typing import Any, Final

import attrs
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id
from zope.interface import implementer

from relay.config.auth import WampUser
from relay.core.auth.grant import (
    Declined,
    Grant,
    check_configured_patterns,
    check_permit,
    check_user,
    identity_of,
    secret_text,
)
from relay.core.identity import Identity
from relay.dialects import challenge_auth
from relay.dialects.challenge_auth import (
    CRYPTOSIGN,
    CRYPTOSIGN2,
    SCRAM,
    WAMPCRA,
    AuthChallenge,
    SaltedPassword,
    ScramPassword,
    configured_method,
)
from relay.dialects.mqtt import scram
from relay.errors import BadName, ConfigError, Unauthenticated
from relay.interfaces import IAuthenticator, IPeer
from relay.wire.handshake import Hello, Login, WampHello

WRONG_TICKET: Final = "wrong user or ticket"
NAME: Final = "wamp"
TICKET: Final = "ticket"
PBKDF2_ITERATIONS: Final = 100_000
ARGON2_ITERATIONS: Final = 3
ARGON2_KIB: Final = 65_536
LOGIN_FAILED: Final = "wrong user or signature"

Extra = dict[str, Any]
"""The method-specific authentication details in a client's hello."""


@attrs.frozen
class WampCredentials:
    """A user's identity and credentials for each method. If ``listeners`` is empty, all of them accept the user."""

    identity: Identity
    secret: str = attrs.field(default="", repr=False)
    salted: SaltedPassword | None = None
    scram: ScramPassword | None = None
    keys: frozenset[str] = frozenset()
    ticket: str = attrs.field(default="", repr=False)
    listeners: tuple[str, ...] = ()


@implementer(IAuthenticator)
class WampAuthenticator:
    """Authenticates users with WAMP-CRA, cryptosign, SCRAM or a ticket.

    Args:
        has_fallback: Returns whether a later authenticator takes the unknown users of a method on a listener.
    """

    name = NAME

    def __init__(
        self,
        users: tuple[WampUser, ...],
        unix_time: Callable[[], float],
        has_fallback: Callable[[str, str], bool] = lambda method, listener: False,
    ) -> None:
        self._unix_time = unix_time
        self._has_fallback = has_fallback
        self._decoy_key = os.urandom(16)
        # In cryptosign2, the router signs too. Without channel binding, a lasting key would prove no more than this.
        self._router_key = Ed25519PrivateKey.generate()
        self._users: dict[str, list[WampCredentials]] = {}
        for user in users:
            setting = f"auth.wamp, user {user.name!r}"
            accounts = self._users.setdefault(user.name, [])
            if any(account.identity.realm == user.realm for account in accounts):
                raise ConfigError(f"{setting}: the name is given twice")
            check_permit(user.permissions, setting)
            check_configured_patterns(user.subscriptions, setting)
            try:
                check_user(user.name)
            except BadName as error:
                raise ConfigError(f"{setting}: {error}") from None
            accounts.append(_load_credentials(user, setting))

    @property
    def names(self) -> frozenset[str]:
        """The configured user names, across all realms."""
        return frozenset(self._users)

    def authenticate(self, hello: Hello, peer: IPeer) -> Any:
        """Challenge a client that requested a challenge-response method. Return None for other clients.

        A WAMP client's ticket is checked at once, if its user has one.
        """
        wamp = wamp_hello_of(hello)
        if wamp is not None and wamp.method == TICKET:
            return self._check_ticket(hello, wamp.authid, peer)

        requested = challenge_request(hello)
        if requested is None or not self._users:
            return None

        method, extra = requested
        candidates = self._users.get(hello.user, [])
        if configured_method(method) == CRYPTOSIGN and not hello.user:
            key = public_key_of(extra)
            candidates = [account for account in self._all_accounts() if key in account.keys]
        credentials = _choose_account(candidates, hello, peer)
        if credentials is None and self._has_fallback(configured_method(method), peer.listener):
            return None
        return self.challenge_client(method, credentials, hello.user, extra, peer)

    def _all_accounts(self) -> list[WampCredentials]:
        return [account for accounts in self._users.values() for account in accounts]

    def _check_ticket(self, hello: Hello, user: str, peer: IPeer) -> Identity | None:
        account = _choose_account(self._users.get(user, []), hello, peer)
        if account is None or not account.ticket:
            if hello.password and any(each.ticket for each in self._all_accounts()):
                raise Declined(WRONG_TICKET)  # Another authenticator may know the user.
            return None
        ticket = hello.password or hello.token
        if not hmac.compare_digest(account.ticket.encode(), ticket.encode()):
            raise Unauthenticated(WRONG_TICKET)
        return account.identity

    def challenge_client(
        self, method: str, credentials: WampCredentials | None, user: str, extra: Extra, peer: IPeer
    ) -> Coroutine[Any, Any, Identity]:
        """Challenge the client to prove that it has ``credentials``.

        If ``credentials`` is None, the challenge is a decoy that always fails.
        """
        challenges = {
            WAMPCRA: self._challenge_cra,
            CRYPTOSIGN: self._challenge_cryptosign,
            CRYPTOSIGN2: self._challenge_cryptosign2,
            SCRAM: self._challenge_wamp_scram,
            scram.METHOD: self._challenge_scram_sha,
        }
        return challenges[method](credentials, user, extra, peer)

    def _decoy_salted_password(self, user: str) -> SaltedPassword | None:
        """Return made-up salt parameters for an unknown user. They are the same on every attempt.

        Returns None if no real user has a salted password.
        """
        real_passwords = [account.salted for account in self._all_accounts() if account.salted is not None]
        if not real_passwords:
            return None
        salt = hashlib.blake2b(user.encode(), key=self._decoy_key, digest_size=12).digest()
        return SaltedPassword(
            real_passwords[0].iterations, real_passwords[0].keylen, base64.b64encode(salt).decode(), ""
        )

    async def _challenge_cra(
        self, credentials: WampCredentials | None, user: str, extra: Extra, peer: IPeer
    ) -> Identity:
        details = {
            "authid": user,
            "authrole": "user",
            "authmethod": WAMPCRA,
            "authprovider": "relay",
            "session": int.from_bytes(os.urandom(6)),
            "nonce": base64.b64encode(os.urandom(16)).decode(),
            "timestamp": datetime.fromtimestamp(self._unix_time(), UTC).isoformat(),
        }
        challenge = json.dumps(details)
        prompt = AuthChallenge(WAMPCRA, {"challenge": challenge})
        salted = self._decoy_salted_password(user) if credentials is None else credentials.salted
        if salted is not None:
            prompt.extra |= {"salt": salted.salt, "iterations": salted.iterations, "keylen": salted.keylen}
        signature = await peer.challenge(prompt)

        secret = "" if credentials is None else credentials.secret
        expected = challenge_auth.cra_signature(secret, challenge)
        is_correct = hmac.compare_digest(expected.encode(), str(signature).encode())
        if credentials is None or not secret or not is_correct:
            raise Unauthenticated(LOGIN_FAILED)
        return credentials.identity

    async def _challenge_cryptosign(
        self, credentials: WampCredentials | None, user: str, extra: Extra, peer: IPeer
    ) -> Identity:
        challenge = os.urandom(challenge_auth.CHALLENGE_BYTES)
        prompt = AuthChallenge(CRYPTOSIGN, {"challenge": challenge.hex(), "channel_binding": None})
        return await _require_signature(credentials, extra, peer, prompt, signed=challenge, suffix=challenge)

    async def _challenge_cryptosign2(
        self, credentials: WampCredentials | None, user: str, extra: Extra, peer: IPeer
    ) -> Identity:
        client_key = _read_hex(extra, "pubkey", challenge_auth.PUBLIC_KEY_BYTES)
        client_nonce = _read_hex(extra, "nonce", challenge_auth.CHALLENGE_BYTES)
        router_key = self._router_key.public_key().public_bytes_raw()
        router_nonce = os.urandom(challenge_auth.CHALLENGE_BYTES)
        transcript = (router_key, client_key, router_nonce, client_nonce)

        router_signature = self._router_key.sign(challenge_auth.cryptosign2_digest("router", *transcript))
        prompt = AuthChallenge(
            CRYPTOSIGN2,
            {
                "nonce": router_nonce.hex(),
                "pubkey": router_key.hex(),
                "signature": router_signature.hex(),
                "channel_binding": None,
            },
        )
        signed = challenge_auth.cryptosign2_digest("client", *transcript)
        return await _require_signature(credentials, extra, peer, prompt, signed)

    async def _challenge_wamp_scram(
        self, credentials: WampCredentials | None, user: str, extra: Extra, peer: IPeer
    ) -> Identity:
        client_nonce = str(extra.get("nonce", ""))
        try:
            client_bytes = base64.b64decode(client_nonce, validate=True)
        except ValueError:
            raise Unauthenticated("nonce: expected base64") from None

        password = credentials.scram if credentials is not None else None
        if password is None:
            salt = hashlib.blake2b(user.encode(), key=self._decoy_key, digest_size=16).digest()
            password = ScramPassword(
                ARGON2_ITERATIONS, ARGON2_KIB, base64.b64encode(salt).decode(), os.urandom(32), b""
            )

        nonce = base64.b64encode(client_bytes + os.urandom(challenge_auth.NONCE_BYTES)).decode()
        prompt = AuthChallenge(
            SCRAM,
            {
                "nonce": nonce,
                "kdf": challenge_auth.KDF,
                "salt": password.salt,
                "iterations": password.iterations,
                "memory": password.memory,
            },
        )
        proof = await peer.challenge(prompt)

        signature = challenge_auth.verify_scram_proof(password, user, client_nonce, nonce, str(proof))
        if credentials is None or signature is None:
            raise Unauthenticated(LOGIN_FAILED)
        prompt.welcome["scram_server_signature"] = signature
        return credentials.identity

    async def _challenge_scram_sha(
        self, credentials: WampCredentials | None, user: str, extra: Extra, peer: IPeer
    ) -> Identity:
        salted = self._decoy_salted_password(user) if credentials is None else credentials.salted
        if salted is None or salted.keylen != scram.KEY_BYTES:
            raise Unauthenticated(LOGIN_FAILED)

        nonce = base64.b64encode(os.urandom(challenge_auth.NONCE_BYTES)).decode()
        exchange = scram.ScramExchange(extra["first"], salted, nonce)
        prompt = AuthChallenge(scram.METHOD, {"data": exchange.server_first})
        client_final = str(await peer.challenge(prompt))

        server_final = exchange.answer(client_final) if salted.key else None
        if credentials is None or server_final is None:
            raise Unauthenticated(LOGIN_FAILED)
        prompt.welcome["data"] = server_final
        return credentials.identity


async def _require_signature(
    credentials: WampCredentials | None,
    extra: Extra,
    peer: IPeer,
    prompt: AuthChallenge,
    signed: bytes,
    suffix: bytes = b"",
) -> Identity:
    """Send ``prompt``, and return the identity if the client signs ``signed`` with one of the user's keys."""
    if extra.get("channel_binding"):
        raise Unauthenticated("channel_binding: not supported on this transport")

    key = public_key_of(extra)
    response = str(await peer.challenge(prompt))
    if (
        credentials is None
        or key not in credentials.keys
        or not challenge_auth.verify_cryptosign(key, signed, response, suffix)
    ):
        raise Unauthenticated(LOGIN_FAILED)
    return credentials.identity


def _read_hex(extra: Extra, name: str, size: int) -> bytes:
    """Return the ``size`` bytes that the client has sent as ``name``. Raises ``Unauthenticated``."""
    text = extra.get(name)
    if not isinstance(text, str) or not re.fullmatch(f"[0-9a-fA-F]{{{2 * size}}}", text):
        raise Unauthenticated(f"{name}: expected {2 * size} hexadecimal digits in authextra")
    return bytes.fromhex(text)


def _choose_account(accounts: list[WampCredentials], hello: Hello, peer: IPeer) -> WampCredentials | None:
    """Return the account that is valid on the client's listener, preferring one in the realm that it asked for."""
    usable = [account for account in accounts if not account.listeners or peer.listener in account.listeners]
    wamp = wamp_hello_of(hello)
    realm = hello.realm or ("" if wamp is None else wamp.listener_realm)
    in_realm = [account for account in usable if account.identity.realm == realm]
    return next(iter(in_realm or usable), None)


def wamp_hello_of(hello: Hello) -> WampHello | None:
    """Return the details of a WAMP client's login, or None for any other hello."""
    return hello.wamp if isinstance(hello, Login) else None


def challenge_request(hello: Hello) -> tuple[str, Extra] | None:
    """Return the method and details of a challenge-response login, or None for any other login."""
    # Some protocols pass their client's data on as ``info``, but none of those sends the placeholder.
    if not isinstance(hello, Login) or hello.password != challenge_auth.CHALLENGE_PLACEHOLDER:
        return None
    if not isinstance(hello.info, dict):
        return None
    requested = hello.info.get("wamp")
    if not isinstance(requested, dict):
        return None
    return requested["method"], requested["extra"]


def public_key_of(extra: Extra) -> str:
    """Return the public key that a ``cryptosign`` client presented."""
    return str(extra.get("pubkey", "")).lower()


def _load_credentials(user: WampUser, setting: str) -> WampCredentials:
    """Build the credentials of a configured user. Raises ``ConfigError`` if they are missing or invalid."""
    if user.secret is None and user.scram is None and not user.public_keys and user.ticket is None:
        raise ConfigError(f"{setting}: needs secret, scram or public_keys, or a ticket")

    grant = Grant(user.name, user.realm, subscriptions=user.subscriptions)
    secret = "" if user.secret is None else secret_text(user.secret, f"{setting}.secret")
    salted = challenge_auth.parse_salted_password(secret)
    if user.salting is not None:
        if not secret or salted is not None:
            raise ConfigError(f"{setting}: salting needs a password in secret; remove salting")
        salting = user.salting
        key = challenge_auth.salted_key(secret, salting.salt, salting.iterations, salting.keylen)
        salted = SaltedPassword(salting.iterations, salting.keylen, salting.salt, key)
    identity = identity_of(grant, method=NAME, permit=user.permissions, authrole=user.authrole)
    scram_password = None
    if user.scram is not None:
        scram_password = challenge_auth.parse_scram_verifier(secret_text(user.scram, f"{setting}.scram"))

    return WampCredentials(
        identity,
        secret=secret if salted is None else salted.key,
        salted=salted,
        scram=scram_password,
        keys=frozenset(key.lower() for key in user.public_keys),
        ticket="" if user.ticket is None else secret_text(user.ticket, f"{setting}.ticket"),
        listeners=user.listeners,
    )


def derive_credentials(password: str) -> dict[str, str]:
    """Derive the ``secret`` and ``scram`` settings from a password. Neither reveals the password."""
    salt = base64.b64encode(os.urandom(12)).decode()
    key = challenge_auth.salted_key(password, salt, PBKDF2_ITERATIONS, 32)

    scram_salt = os.urandom(16)
    kdf = Argon2id(salt=scram_salt, length=32, iterations=ARGON2_ITERATIONS, lanes=1, memory_cost=ARGON2_KIB)
    salted_password = base64.b64encode(kdf.derive(password.encode())).rstrip(b"=")
    stored_key, server_key = challenge_auth.scram_keys(salted_password)
    parts = [base64.b64encode(part).decode() for part in (scram_salt, stored_key, server_key)]
    return {
        "secret": f"pbkdf2${PBKDF2_ITERATIONS}$32${salt}${key}",
        "scram": "$".join(["argon2id", str(ARGON2_ITERATIONS), str(ARGON2_KIB), *parts]),
    }
