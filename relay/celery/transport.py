"""The kombu transport, which owns a connection's session and hands received messages to Celery."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from typing import Any, Self

from kombu import Connection
from kombu.asynchronous import Hub
from kombu.transport import virtual

from relay.celery.channel import Channel, Consumer
from relay.celery.receivers import Wakeup
from relay.celery.routing import Routing
from relay.celery.session import DEFAULT_PORT, BrokerUnavailable, Session


class Transport(virtual.Transport):  # type: ignore[misc]
    """One connection to relay.

    Attributes:
        consumers: The consumers of all its channels. The one that has waited longest for its turn is first.
    """

    Channel = Channel
    driver_type = "relay"
    driver_name = "relay"
    default_port = DEFAULT_PORT
    connection_errors = (*virtual.Transport.connection_errors, BrokerUnavailable)
    recoverable_connection_errors = connection_errors
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.routing = Routing(client.virtual_host)
        self.consumers: list[Consumer] = []
        self.wakeup: Wakeup
        self._session: Session | None = None
        self._hub: Hub | None = None

    @property
    def session(self) -> Session:
        """This process's session. A forking web server copies kombu's pool of connections into its children."""
        if self._session is None:
            raise BrokerUnavailable("relay: the connection is closed")
        if self._session.loop.is_inherited:
            self._session = self._open_session()
            self.consumers.clear()
            self.wakeup.close()
            self.wakeup = Wakeup()
        return self._session

    def establish_connection(self) -> Self:
        self._session = self._open_session()
        self.wakeup = Wakeup()
        return self

    def _open_session(self) -> Session:
        session = Session(self.client)
        # Health checks often drop their connection without closing it, and the background loop would keep it for ever.
        finalizer = weakref.finalize(self, session.close_soon)
        finalizer.atexit = False
        return session

    def close_connection(self, connection: Self) -> None:
        if self._session is None:
            return
        super().close_connection(connection)
        # A forked child shares the parent's epoll instance, and must not remove anything from it.
        if self._hub is not None and not self._session.loop.is_inherited:
            self._hub.remove(self.wakeup.fileno())
        self._session.close()
        self._session = None
        self.wakeup.close()

    def drain_events(self, connection: Self, timeout: float | None = None) -> None:
        """Pass one message to its consumer. Raises ``TimeoutError`` if none arrives in time."""
        if self._session is not None and self._session.loop.is_inherited:
            raise BrokerUnavailable("relay: these consumers belong to the parent process; connect again after fork()")
        if not self.wait_until(self._deliver_one, timeout):
            raise TimeoutError

    def wait_until(self, condition: Callable[[], bool], timeout_s: float | None) -> bool:
        """Check ``condition`` whenever a message arrives, and return whether it became true in time."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        try:
            while not condition():
                remaining_s = None if deadline is None else deadline - time.monotonic()
                if remaining_s is not None and remaining_s <= 0:
                    return False
                self.wakeup.wait_and_clear(remaining_s)
            return True
        finally:
            self._wake_if_ready()

    def register_with_event_loop(self, connection: Self, loop: Hub) -> None:
        self._hub = loop
        loop.add_reader(self.wakeup.fileno(), self._on_wakeup)

    def _on_wakeup(self) -> None:
        # The solo pool runs a task during its delivery. One for each turn of the loop lets acks and signals through.
        self._deliver_one()
        if self._next_consumer() is None:
            self.wakeup.wait_and_clear(0)
            self._wake_if_ready()

    def _wake_if_ready(self) -> None:
        if self._next_consumer() is not None:
            self.wakeup.set()

    def _next_consumer(self) -> Consumer | None:
        for consumer in self.consumers:
            if consumer.receiver.is_ready:
                return consumer
        return None

    def _deliver_one(self) -> bool:
        consumer = self._next_consumer()
        if consumer is None:
            return False
        self.consumers.remove(consumer)
        self.consumers.append(consumer)
        message = consumer.channel.take_message(consumer.receiver, consumer.no_ack)
        if message is not None:
            consumer.callback(message)
        return True


class WebSocketTransport(Transport):
    """The transport of ``relay-ws://``. kombu writes a class's default port into each copy of a connection."""

    default_port = 80


class SecureWebSocketTransport(Transport):
    """The transport of ``relay-wss://``."""

    default_port = 443
