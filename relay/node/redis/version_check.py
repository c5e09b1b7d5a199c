"""Looks for live nodes with an incompatible link version on a Redis, without changing anything there.

Every process announces itself once a second on a pub/sub channel (see ``relay.redis.transport``), and subscribes to it.
The check listens until it has heard as many processes as that channel has other subscribers.

A Redis that cannot be reached does not keep a node from starting. Its store is then protected by the roster alone.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure
from txredisapi import RedisError, ResponseError

from relay.config import Config
from relay.errors import RelayError
from relay.interfaces.link_version import IncompatibleNodes
from relay.node.redis.storage import client_for, key_prefix
from relay.node.service import wait_until
from relay.redis.client import RedisClient
from relay.redis.server_clock import is_forbidden
from relay.redis.state import roster
from relay.redis.transport import POLL_INTERVAL_S, NodeAnnouncement, cluster_prefix
from relay.util.reactor_interface import IReactor

log = Logger()

LISTEN_S: Final = 3 * POLL_INTERVAL_S
"""How long to wait for a subscriber that announces nothing. It may be frozen, starting, or not a node."""
RECOUNT_S: Final = 0.05
ATTEMPT_S: Final = LISTEN_S + 5.0
"""The time limit for each of the configured servers."""


async def find_incompatible_nodes(config: Config, reactor: IReactor) -> list[str]:
    """Return a phrase for each live incompatible node, or for none if Redis cannot be used."""
    assert config.redis is not None
    # txredisapi would try the next server on the global reactor, which is not running.
    for entry in range(1 + len(config.redis.seeds)):
        client = client_for(config.redis, reactor, first_entry=entry)
        check = _VersionCheck(client, key_prefix(config.redis), reactor)
        client.start()
        try:
            await Deferred.fromCoroutine(check.run(config.store.kind == "redis")).addTimeout(ATTEMPT_S, reactor)
        except (RedisError, RelayError, DeferredTimeout) as error:
            # The node's own connections report an outage.
            log.debug("cannot look for nodes of another release: {error!r}", error=error)
            if not check.incompatible_nodes.names():
                continue
        finally:
            client.stop()
        return check.incompatible_nodes.names()
    return []


class _VersionCheck:
    """One attempt, which leaves its result in ``incompatible_nodes``."""

    def __init__(self, client: RedisClient, names: str, reactor: IReactor) -> None:
        self.incompatible_nodes = IncompatibleNodes(reactor.seconds)
        self._client = client
        self._names = names
        self._reactor = reactor
        self._heard_processes: set[int] = set()
        self._is_subscribed = False

    @property
    def _channel(self) -> str:
        return f"{self._names if self._client.cluster is None else cluster_prefix(self._names)}:nodes"

    async def run(self, has_store: bool) -> None:
        client = self._client
        await wait_until(self._reactor, lambda: client.has_connected or bool(client.error))
        # Older nodes cannot join a store of this format, so one that keeps trying must not lock this node out.
        if has_store and await roster.read_format(client, self._names) == roster.FORMAT:
            return
        if await self._count_subscribers() != 0:
            await self._listen()

    async def _count_subscribers(self) -> int | None:
        """Return the number of the channel's subscribers, or None if Redis does not permit counting them."""
        command = "NUMSUB" if self._client.cluster is None else "SHARDNUMSUB"
        try:
            _, count = await self._client.execute(self._channel, "PUBSUB", command, self._channel)
        except ResponseError as error:
            if is_forbidden(error):
                return None
            raise
        return int(count)

    async def _listen(self) -> None:
        def subscribe(protocol: Any) -> None:
            command = "SUBSCRIBE" if self._client.cluster is None else "SSUBSCRIBE"
            subscriber.execute(command, self._channel).addCallbacks(subscribed, refused)

        def subscribed(_: object) -> None:
            self._is_subscribed = True

        def refused(failure: Failure) -> None:
            subscriber.drop(failure.getErrorMessage())

        subscriber = self._client.connect(self._channel, subscribe, lambda: None, self._announcement_received)
        subscriber.start()
        try:
            await wait_until(self._reactor, lambda: self._is_subscribed or bool(subscriber.error))
            deadline_s = self._reactor.seconds() + LISTEN_S
            while self._reactor.seconds() < deadline_s and not subscriber.error:
                await deferLater(self._reactor, RECOUNT_S)
                if await self._count_subscribers() == len(self._heard_processes) + 1:
                    return
        finally:
            subscriber.stop()

    def _announcement_received(self, channel: bytes, content: bytes) -> None:
        with suppress(msgspec.DecodeError):  # The running node reports such messages.
            announcement = msgspec.msgpack.decode(content, type=NodeAnnouncement)
            announcement.check_version(self.incompatible_nodes)
            if announcement.inbox:
                self._heard_processes.add(announcement.node)
            else:
                self._heard_processes.discard(announcement.node)
