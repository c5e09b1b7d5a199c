"""Stores users' last-seen times in a shared Redis, so that they outlive any node. Each realm has one sorted set.

Each node also writes the times to its own store, which it relies on while Redis is unavailable. If the two disagree,
the later time wins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from twisted.logger import Logger
from twisted.python.failure import Failure
from txredisapi import RedisError
from zope.interface import implementer

from relay.errors import RelayError, Unavailable
from relay.interfaces import IPresence
from relay.redis.client import RedisClient

log = Logger()


@implementer(IPresence)
class RedisPresence:
    """The Redis implementation of ``IPresence``, for the ``users_max`` most recent users of each realm.

    ``own`` is the node's local presence store, if it has one.
    """

    def __init__(self, client: RedisClient, names: str, users_max: int, own: IPresence | None) -> None:
        self._client = client
        self._key_prefix = f"{names}:seen:"
        self._users_max = users_max
        self._local_store = own

    def seen(self, batch: Sequence[tuple[str, str, int]]) -> None:
        """Record last-seen times locally, and in Redis on a best-effort basis."""
        if self._local_store is not None:
            self._local_store.seen(batch)
        for key, words in self._commands_for(batch):
            self._client.execute(key, *words).addErrback(_log_failed_write)

    async def import_times(self, batch: Sequence[tuple[str, str, int]]) -> None:
        """Write last-seen times to Redis, unless it has later ones, and wait for that. Raises ``Unavailable``."""
        try:
            for key, words in self._commands_for(batch):
                await self._client.execute(key, *words)
        except RedisError as error:
            raise Unavailable(f"redis: {error}") from None

    def _commands_for(self, batch: Sequence[tuple[str, str, int]]) -> Iterator[tuple[str, tuple[str | int, ...]]]:
        """Yield the key and the words of each command that is needed to store ``batch``."""
        realms: dict[str, list[str | int]] = {}
        for realm, user, at_ms in batch:
            realms.setdefault(realm, []).extend((at_ms, user))
        for realm, pairs in realms.items():
            key = self._key_prefix + realm
            yield key, ("ZADD", key, "GT", *pairs)
            yield key, ("ZREMRANGEBYRANK", key, 0, -self._users_max - 1)

    def forget(self, realm: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete the times of all users of a realm."""

        def deleted(_: object) -> None:
            if self._local_store is None:
                done(None)
            else:
                self._local_store.forget(realm, done)

        def failed(failure: Failure) -> None:
            failure.trap(RedisError)
            done(Unavailable(f"redis: {failure.getErrorMessage()}"))

        key = self._key_prefix + realm
        self._client.execute(key, "ZREMRANGEBYRANK", key, 0, -1).addCallbacks(deleted, failed)

    def last_seen(self, realm: str, user: str, done: Callable[[int | RelayError], None]) -> None:
        """Call ``done`` with the later of the times in Redis and in the local store."""

        def score_received(score: bytes | None) -> None:
            seen_at = int(float(score or 0))
            if self._local_store is None:
                done(seen_at)
            else:
                self._local_store.last_seen(
                    realm, user, lambda own: done(max(seen_at, own) if isinstance(own, int) else seen_at)
                )

        def failed(failure: Failure) -> None:
            failure.trap(RedisError)
            if self._local_store is None:
                done(Unavailable(f"redis: {failure.getErrorMessage()}"))
            else:
                self._local_store.last_seen(realm, user, done)

        key = self._key_prefix + realm
        self._client.execute(key, "ZSCORE", key, user).addCallbacks(score_received, failed)


def _log_failed_write(failure: Failure) -> None:
    failure.trap(RedisError)
    log.debug("last-seen times: redis: {error}", error=failure.getErrorMessage())
