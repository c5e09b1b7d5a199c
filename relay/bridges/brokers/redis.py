"""A bus, which carries messages between nodes, on the Redis pub/sub channels ``GROUP-bus:NUMBER``.

GROUP is the broker's ``group`` setting, and NUMBER identifies the recipient. For shared history, see
``relay.redis``.
"""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.bridges.brokers.endpoints import endpoint_of
from relay.bridges.brokers.interfaces import ALL, BrokerError, ConnectionParams, IBus, PacketHandler
from relay.redis.connection import OutageLog, RedisConnection, RedisCredentials


class _FirstFailure(OutageLog):
    """Records the first failure instead of logging it, because ``ReconnectingService`` handles reconnection."""

    def __init__(self) -> None:
        super().__init__("")
        self.error = ""
        self.ready: Deferred[None] = Deferred()

    def failed(self, connection: RedisConnection, reason: str) -> None:
        self.error = self.error or reason
        self.proceed()

    def proceed(self) -> None:
        if not self.ready.called:
            self.ready.callback(None)


@implementer(IBus)
class Bus:
    """A bus that uses one Redis connection to publish and another to subscribe."""

    def __init__(self, params: ConnectionParams, number: int, on_packet: PacketHandler) -> None:
        self._params = params
        self._number = number
        self._on_packet = on_packet
        self._first_failure = _FirstFailure()
        self._connections: list[RedisConnection] = []

    async def open(self) -> None:
        def connect_subscriber(publisher: object) -> None:
            self._connect(self._subscribe, on_message=lambda channel, packet: self._on_packet(packet))

        self._connect(connect_subscriber, on_message=None)
        await self._first_failure.ready
        self.check()

    def publish(self, to: int, packet: bytes) -> None:
        self._connections[0].execute("PUBLISH", f"{self._params.shared_name}:{to}", packet).addErrback(self._failed)

    def check(self) -> None:
        if self._first_failure.error:
            raise BrokerError(self._first_failure.error)

    async def close(self) -> None:
        for connection in self._connections:
            self._params.reactor.callLater(0.1, connection.abort)  # in case the server has stopped reading
            connection.stop().addErrback(self._failed)

    def _connect(self, on_connected: Any, on_message: Any) -> None:
        params = self._params
        broker = params.broker
        login = RedisCredentials(
            username=broker.username, password=str(broker.password), timeout_s=broker.timeout_s, primary=True
        )
        connection = RedisConnection(
            endpoint_of(params), login, self._first_failure, params.reactor, on_connected, lambda: None, on_message
        )
        self._connections.append(connection)
        connection.start()

    def _subscribe(self, protocol: Any) -> None:
        channels = [f"{self._params.shared_name}:{address}" for address in (self._number, ALL)]
        protocol.subscribe(channels).addCallbacks(lambda _: self._first_failure.proceed(), self._failed)

    def _failed(self, failure: Failure) -> None:
        self._first_failure.failed(self._connections[0], failure.getErrorMessage())
