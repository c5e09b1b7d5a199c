"""A Redis connection that reconnects automatically, built on txredisapi.

::

    connecting ──▶ AUTH, SELECT ──▶ ``up(protocol)`` ──lost──▶ ``down()`` ──▶ connecting, with backoff up to 0.5 s

A rejected login is logged and retried, because the credentials may be corrected on the server. txredisapi gives up
permanently in that case, so this module sends AUTH itself.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred, FirstError, fail, gatherResults
from twisted.internet.interfaces import IReactorTime, IStreamClientEndpoint
from twisted.logger import Logger
from twisted.python.failure import Failure
from txredisapi import ConnectionError as NotConnected
from txredisapi import RedisFactory, RedisProtocol, SubscriberFactory, SubscriberProtocol
from zope.interface import implementer

log = Logger(namespace="relay.bridges.redis_connection")

RETRY_S_MIN: Final = 0.05
RETRY_S_MAX: Final = 0.5


@attrs.frozen(kw_only=True)
class RedisCredentials:
    """The login settings and reply timeout for a Redis connection."""

    username: str = ""
    password: str = ""
    database: int = 0
    timeout_s: float = 5.0
    primary: bool = False  # require the server to report the primary role


class OutageLog:
    """Logs outages of the Redis server at ``where``.

    Several connections share one log. It reports when the first of them fails, and again when all have recovered.
    """

    def __init__(self, where: str) -> None:
        self.where = where
        self._failed: set[RedisConnection] = set()

    def failed(self, connection: RedisConnection, why: str) -> None:
        """Record that a connection was lost or could not be established."""
        if not self._failed:
            log.warn("redis {where}: {why}; trying again", where=self.where, why=why)
        self._failed.add(connection)

    def works(self, connection: RedisConnection) -> None:
        """Record that a connection is working."""
        if connection in self._failed:
            self._failed.discard(connection)
            if not self._failed:
                log.info("redis {where}: connected again", where=self.where)


class RedisConnection:
    """One reconnecting, authenticated Redis connection.

    Args:
        up: Called with txredisapi's protocol after login, before any other command is sent. Replies are bytes.
        down: Called when the connection is lost.
        message: If given, this is a subscriber-only connection that calls ``message(channel, content)``.
        answers: Whether to drop the connection if a reply takes longer than ``login.timeout_s``.
    """

    def __init__(
        self,
        endpoint: IStreamClientEndpoint,
        login: RedisCredentials,
        outages: OutageLog,
        clock: IReactorTime,
        up: Callable[[Any], object],
        down: Callable[[], object],
        message: Callable[[bytes, bytes], object] | None = None,
        answers: bool = False,
    ) -> None:
        self.message = message
        self.protocol: Any = None
        self._stopped = False
        self._up = up
        self._down = down
        self._login = login
        self._outages = outages
        self._clock = clock
        self._endpoint = endpoint
        self._factory = _CommandFactory(None, None, 1) if message is None else _SubscriberFactory()
        self._factory.keeper = self
        # Return replies as raw bytes, without guessing their type.
        self._factory.charset, self._factory.convertNumbers = None, False
        self._factory.replyTimeout = login.timeout_s if answers else None

    def start(self) -> None:
        """Connect, and reconnect after every failure."""
        self._factory.startConnecting(_LoggingEndpoint(self._endpoint, self))

    def stop(self) -> Deferred[None]:
        """Disconnect and stop reconnecting. The Deferred fires when the connection is closed."""
        self._stopped = True
        stopped: Deferred[None] = self._factory.disconnect()
        return stopped

    def ask(self, *words: str | bytes | int) -> Deferred[Any]:
        """Send a command. Failures, including timeouts, are reported as txredisapi's ``RedisError``."""
        if self.protocol is None:
            return fail(NotConnected("not connected"))
        answer: Deferred[Any] = self.protocol.execute_command(*words)
        return answer

    def abort(self) -> None:
        """Drop an unresponsive connection, so that it reconnects."""
        if self.protocol is not None:
            self.protocol.transport.abortConnection()

    # --- called by the protocol -------------------------------------------------------------------------------------

    def connected(self, protocol: Any) -> None:
        """Log in on a new connection."""
        login = self._login
        steps = []
        if login.password:
            steps.append(protocol.auth(login.password, login.username or None))
        if login.database and self.message is None:
            steps.append(protocol.select(login.database))
        if login.primary:
            steps.append(protocol.role().addCallback(_check_role))
        gatherResults(steps, consumeErrors=True).addTimeout(login.timeout_s, self._clock).addCallbacks(
            lambda _: self._ready(protocol), lambda failure: self._refused(protocol, failure)
        ).addErrback(lambda failure: log.failure("redis {where}", failure=failure, where=self._outages.where))

    def _ready(self, protocol: Any) -> None:
        protocol.begin()
        self.protocol = protocol
        self._outages.works(self)
        self._up(protocol)

    def _refused(self, protocol: Any, failure: Failure) -> None:
        if failure.check(FirstError):
            first: Any = failure.value
            failure = first.subFailure
        self.failed(failure.getErrorMessage())
        protocol.transport.abortConnection()

    def lost(self, protocol: Any) -> None:
        """Handle a lost connection."""
        if self.protocol is protocol:
            self.protocol = None
            if not self._stopped:
                self.failed("connection lost")
            self._down()

    def failed(self, why: str) -> None:
        """Log a failure, unless the outage has already been logged."""
        self._outages.failed(self, why)


def _check_role(role: list[Any]) -> None:
    if role[0] != b"master":
        raise NotConnected("the server is a replica, not the primary")


class _ReportingMixin:
    """A mixin for txredisapi protocols that reports connection events to their ``RedisConnection``."""

    factory: Any

    def connectionMade(self) -> None:
        """Start the login, deferring txredisapi's own setup until ``begin``."""
        self.factory.keeper.connected(self)

    def begin(self) -> None:
        """Run txredisapi's setup after a successful login."""
        super().connectionMade()  # type: ignore[misc]  # txredisapi's

    def connectionLost(self, why: Failure) -> None:
        """Report the lost connection."""
        super().connectionLost(why)  # type: ignore[misc]  # as above
        self.factory.keeper.lost(self)


class _Commands(_ReportingMixin, RedisProtocol):  # type: ignore[misc]  # txredisapi has no types
    pass


class _Subscriber(_ReportingMixin, SubscriberProtocol):  # type: ignore[misc]  # as above
    def messageReceived(self, pattern: object, channel: bytes, message: bytes) -> None:  # noqa: N802 - txredisapi's
        self.factory.keeper.message(channel, message)


class _CommandFactory(RedisFactory):  # type: ignore[misc]  # as above
    protocol = _Commands
    initialDelay, maxDelay = RETRY_S_MIN, RETRY_S_MAX  # noqa: N815 - txredisapi's names


class _SubscriberFactory(SubscriberFactory):  # type: ignore[misc]  # as above
    protocol = _Subscriber
    initialDelay, maxDelay = RETRY_S_MIN, RETRY_S_MAX  # noqa: N815 - txredisapi's names


@implementer(IStreamClientEndpoint)
class _LoggingEndpoint:
    """Wraps an endpoint to log connection failures, which txredisapi retries silently."""

    def __init__(self, endpoint: IStreamClientEndpoint, keeper: RedisConnection) -> None:
        self._endpoint = endpoint
        self._keeper = keeper

    def connect(self, protocolFactory: Any) -> Deferred[Any]:  # noqa: N803 - Twisted's name
        connecting: Deferred[Any] = self._endpoint.connect(protocolFactory)
        return connecting.addErrback(self._failed)

    def _failed(self, failure: Failure) -> Failure:
        self._keeper.failed(failure.getErrorMessage())
        return failure
