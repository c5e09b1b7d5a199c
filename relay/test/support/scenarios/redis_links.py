"""Links several nodes of one process through a real Redis."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import clientFromString
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase
from zope.interface import implementer

from relay.interfaces import IRaftReceiver
from relay.redis.connection import OutageLog, RedisConnection, RedisCredentials
from relay.redis.transport import RedisTransport
from relay.test.support.polling import until_twisted
from relay.test.support.servers.redis_process import RedisProcess

QUEUE_BYTES_MAX = 100_000


@implementer(IRaftReceiver)
class RecordingReceiver:
    """Records a node's link events and received frames."""

    def __init__(self) -> None:
        self.up: set[int] = set()
        self.ups = 0
        self.got: list[tuple[int, bytes]] = []

    def linked(self, node: int) -> None:
        self.up.add(node)
        self.ups += 1

    def unlinked(self, node: int) -> None:
        self.up.remove(node)

    def unreachable(self, node: int) -> None:
        raise AssertionError("links over Redis never report a node as unreachable")

    def received(self, node: int, frame: bytes) -> None:
        self.got.append((node, frame))


class LinksTestCase(TestCase):
    """Two or more nodes' links in one process."""

    timeout = 60

    def setUp(self) -> None:
        self.redis = RedisProcess().start()
        self.addCleanup(self.redis.close)

    def node(
        self,
        number: int,
        login: RedisCredentials | None = None,
        silent_s: float = 5.0,
        endpoint: Any = None,
        nodes_max: int = 64,
    ) -> tuple[RedisTransport, RecordingReceiver]:
        """Start a node's transport, and return it with its receiver."""
        endpoint = endpoint or clientFromString(reactor, self.redis.address)
        connect = partial(RedisConnection, endpoint, login or RedisCredentials(), OutageLog("test"), reactor)
        links = RedisTransport(number, connect, "test:0", reactor, os.urandom, QUEUE_BYTES_MAX, silent_s, nodes_max)
        receiver = RecordingReceiver()
        links.set_receiver(receiver)
        links.start()
        self.addCleanup(links.stop)
        return links, receiver

    def until(self, condition: Any) -> Deferred[Any]:
        return Deferred.fromCoroutine(until_twisted(reactor, condition, interval_s=0.005))

    def later(self, seconds: float) -> Deferred[None]:
        return deferLater(reactor, seconds)
