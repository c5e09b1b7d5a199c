"""Reads users' passwords and channel memberships from a Redis that a back end maintains.

The keys follow the layout of Cable, a third-party messaging server. Their prefixes are configured:

- ``{join_prefix}:{user}`` is a hash that maps the user's channels to roles. For example:
  ``HSET cable-user-join::ann room.1 member``.
- ``{auth_prefix}{user}`` is a string that holds the user's password. For example: ``SET cable-user-auth:ann secret``.

A user's channels are read before the session starts, and polled while the user is online. The back end decides which
channels a user belongs to. relay writes to the hashes only when the back end requests a change through the
Cable-compatible API.
"""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure
from txredisapi import RedisError
from zope.interface import implementer

from relay.config.redis import RedisUsers
from relay.core.auth.grant import Grant, identity_of
from relay.core.channels.memberships import Memberships
from relay.core.identity import Identity
from relay.errors import AuthUnavailable, RelayError, Unauthenticated, Unavailable
from relay.interfaces import IAuthenticator, IPeer
from relay.redis.client import RedisClient
from relay.redis.connection import CROSS_SLOT
from relay.redis.lua_files import read_lua
from relay.util.log_throttle import LogThrottle
from relay.wire.handshake import Hello

log = Logger()

POLL_INTERVAL_S: Final = 1.0
STEP: Final = 200
"""The maximum number of users to read with one Redis command."""
READ: Final = read_lua("users/read")
WRONG_CREDENTIALS: Final = "wrong user or password"


class CachedUser(msgspec.Struct):
    """A user's channels and roles as last read from Redis. The entry is not evicted before the time ``until``."""

    channels: dict[str, str]
    until: float


@implementer(IAuthenticator)
class RedisUserDirectory:
    """Authenticates users against Redis and keeps their channel memberships in sync with it.

    ``online(user)`` returns whether the user has a session.
    """

    name = "redis"

    def __init__(
        self,
        config: RedisUsers,
        client: RedisClient,
        memberships: Memberships,
        online: Callable[[str], bool],
        clock: IReactorTime,
    ) -> None:
        self._config = config
        self._client = client
        self._memberships = memberships
        self._online = online
        self._clock = clock
        self._log_throttle = LogThrottle(clock, 60.0)
        self._cache: dict[str, CachedUser] = {}
        self._unpolled: list[str] = []
        """The users that have not been polled yet in the current pass over all users."""
        self._has_hidden_shards = False
        """Whether the server has turned out to be a sharded database behind one address."""
        self._poll_loop = LoopingCall(self._poll)
        self._poll_loop.clock = clock

    def __len__(self) -> int:
        return len(self._cache)

    def start(self) -> None:
        """Start polling for membership changes."""
        self._poll_loop.start(POLL_INTERVAL_S, now=False)

    def stop(self) -> None:
        """Stop polling."""
        if self._poll_loop.running:
            self._poll_loop.stop()

    # --- passwords --------------------------------------------------------------------------------------------------

    def authenticate(self, hello: Hello, peer: IPeer) -> Awaitable[Identity | None] | None:
        """Check the password in a client's handshake.

        Return None if the handshake names no user, or if its only credential is a token.
        """
        if not self._config.auth_prefix or not hello.user or (hello.token and not hello.password):
            return None
        if not hello.password:
            # The message is logged, so it omits the name, which may be a misplaced token.
            raise Unauthenticated("this user needs a password")
        return self._verify(hello)

    async def _verify(self, hello: Hello) -> Identity:
        stored: bytes | None = None
        key = self._config.auth_prefix + hello.user
        try:
            stored = await self._client.execute(key, "GET", key)
        except RedisError as error:
            raise AuthUnavailable() from error
        password = hello.password.encode("utf-8", "surrogatepass")
        if not hmac.compare_digest(stored or b"", password) or not stored:
            raise Unauthenticated(WRONG_CREDENTIALS)
        grant = Grant(hello.user, self._config.realm)
        return identity_of(grant, method=self.name, permit=self._config.permissions, authrole=self._config.authrole)

    # --- channels ---------------------------------------------------------------------------------------------------

    async def admit(self, authenticated: Identity | Awaitable[Identity]) -> Identity:
        """Load an authenticated user's channels, and then return the identity.

        If Redis is unavailable, the cached channels apply until a later poll succeeds.
        """
        identity = authenticated if isinstance(authenticated, Identity) else await authenticated
        user = identity.user
        if user and identity.realm == self._config.realm and self._config.join_prefix:
            until = self._clock.seconds() + self._config.follow_s
            self._cache.setdefault(user, CachedUser({}, until)).until = until
            try:
                self._apply_replies([user], await self._fetch([user]))
            except RedisError as error:
                if user in self._cache:  # Its entry may have expired during the wait.
                    self._memberships.unread_users.add((identity.realm, user))
                self._log_unavailable(Failure(error))
        return identity

    def is_writable(self, realm: str) -> bool:
        """Return whether the Cable-compatible API writes the membership changes of this realm to Redis."""
        config = self._config
        return config.write and bool(config.join_prefix) and realm == config.realm

    async def add(self, user: str, roles: Mapping[str, str]) -> None:
        """Add channels, each with a role, to the user's hash. Raises ``Unavailable``."""
        await self._command("HSET", user, *(word for pair in roles.items() for word in pair))

    async def remove(self, user: str, channels: Sequence[str]) -> None:
        """Remove channels from the user's hash. Raises ``Unavailable``."""
        await self._command("HDEL", user, *channels)

    async def read_channels(self, user: str) -> dict[str, str]:
        """Return the channels and roles in the user's hash. Raises ``Unavailable``."""
        try:
            (reply,) = await self._fetch([user])
        except RedisError as error:
            raise Unavailable(f"cannot read the user's channels from Redis: {error}") from None
        if not isinstance(reply, list):
            raise Unavailable(f"cannot read the user's channels from Redis: {reply}")
        return _parse_roles(reply)

    async def _command(self, name: str, user: str, *words: str) -> None:
        key = f"{self._config.join_prefix}:{user}"
        try:
            await self._client.execute(key, name, key, *words)
        except RedisError as error:
            raise Unavailable(f"cannot store the user's channels in Redis: {error}") from None

    def _fetch(self, users: Sequence[str]) -> Any:
        keys = [f"{self._config.join_prefix}:{user}" for user in users]
        return self._client.execute(keys[0], "EVAL", READ, len(keys), *keys)

    def _poll(self) -> None:
        """Poll the next batch of users. The batch is large enough that every user is polled once per ``follow_s``."""
        now = self._clock.seconds()
        batch_size = len(self._cache) * POLL_INTERVAL_S / self._config.follow_s + 1
        if not self._unpolled:
            self._unpolled = list(self._cache)

        batch = []
        for _ in range(min(int(batch_size), len(self._unpolled))):
            user = self._unpolled.pop()
            cached = self._cache.get(user)
            if cached is None:
                continue
            if self._online(user) or cached.until > now:
                batch.append(user)
            else:
                self._update_memberships(user, {})
                del self._cache[user]

        # With several shards, a command cannot read keys of several slots.
        step = STEP if self._client.cluster is None and not self._has_hidden_shards else 1
        for start in range(0, len(batch), step):
            users = batch[start : start + step]
            fetching = self._fetch(users)
            fetching.addCallback(partial(self._apply_replies, users))
            fetching.addErrback(self._poll_failed, users)

    def _poll_failed(self, failure: Failure, users: list[str]) -> None:
        if len(users) > 1 and CROSS_SLOT in failure.getErrorMessage():
            self._has_hidden_shards = True
        else:
            self._log_unavailable(failure)

    def _apply_replies(self, users: Sequence[str], replies: Sequence[Any]) -> None:
        for user, reply in zip(users, replies, strict=True):
            if not isinstance(reply, list):
                self._log_invalid(user, reply)
                continue
            self._update_memberships(user, _parse_roles(reply))

    def _update_memberships(self, user: str, channels: dict[str, str]) -> None:
        """Update the user's memberships to match ``channels``. Memberships that did not come from Redis are kept."""
        self._memberships.unread_users.discard((self._config.realm, user))
        cached = self._cache.get(user)
        if cached is None or cached.channels == channels:
            return

        before = cached.channels
        cached.channels = channels
        realm = self._config.realm
        for name in before.keys() - channels.keys():
            self._memberships.leave(realm, user, name)
        for name, role in channels.items():
            if before.get(name) != role:
                try:
                    self._memberships.join(realm, user, name, role)
                except RelayError as error:
                    self._log_invalid(user, error)

    def _log_invalid(self, user: str, error: object) -> None:
        if self._log_throttle.check("wrong") is not None:
            key = f"{self._config.join_prefix}:{user}"
            log.error("redis, {key}: {error}", key=key, error=error)

    def _log_unavailable(self, failure: Failure) -> None:
        if self._log_throttle.check("away") is not None:
            log.warn("cannot refresh users' channels from redis: {error}", error=failure.getErrorMessage())


def _parse_roles(reply: Sequence[bytes]) -> dict[str, str]:
    """Convert the reply to HGETALL to a mapping from channel to role."""
    texts = [word.decode("utf-8", "replace") for word in reply]
    return dict(zip(texts[::2], texts[1::2], strict=True))
