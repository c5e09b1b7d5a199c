"""When users were last here, in a Redis that nodes share: a sorted set for each realm, so that it outlives a node.

Each node writes it into its own store, too, and answers from there while Redis is away. The later time counts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from twisted.logger import Logger
from twisted.python.failure import Failure
from txredisapi import RedisError
from zope.interface import implementer

from relay.bridges.redis.connection import RedisConnection
from relay.errors import RelayError, Unavailable
from relay.interfaces import IPresence

log = Logger(namespace="relay.bridges.redis_presence")


@implementer(IPresence)
class RedisPresence:
    """``own``: the node's. Of more than ``users_max`` users in a realm those longest away are forgotten."""

    def __init__(self, connection: RedisConnection, names: str, users_max: int, own: IPresence | None) -> None:
        self._connection = connection
        self._names = f"{names}:seen:"
        self._users_max = users_max
        self._own = own

    def seen(self, batch: Sequence[tuple[str, str, int]]) -> None:
        """Written behind: what Redis does not take is in the node's store."""
        if self._own is not None:
            self._own.seen(batch)
        realms: dict[str, list[str | int]] = {}
        for realm, user, at_ms in batch:
            realms.setdefault(realm, []).extend((at_ms, user))
        for realm, pairs in realms.items():
            key = self._names + realm
            self._connection.ask("ZADD", key, "GT", *pairs).addErrback(_not_written)
            self._connection.ask("ZREMRANGEBYRANK", key, 0, -self._users_max - 1).addErrback(_not_written)

    def last_seen(self, realm: str, user: str, done: Callable[[int | RelayError], None]) -> None:
        """The later of both."""

        def found(score: bytes | None) -> None:
            here = int(float(score or 0))
            if self._own is None:
                done(here)
            else:
                self._own.last_seen(realm, user, lambda own: done(max(here, own) if isinstance(own, int) else here))

        def failed(failure: Failure) -> None:
            failure.trap(RedisError)
            if self._own is None:
                done(Unavailable(f"redis: {failure.getErrorMessage()}"))
            else:
                self._own.last_seen(realm, user, done)

        self._connection.ask("ZSCORE", self._names + realm, user).addCallbacks(found, failed)


def _not_written(failure: Failure) -> None:
    failure.trap(RedisError)
    log.debug("last-seen times: redis: {error}", error=failure.getErrorMessage())
