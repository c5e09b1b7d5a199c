"""One connection to a Redis, made again whenever it is lost; on txredisapi.

    connecting ──▶ AUTH, SELECT ──▶ ``up(protocol)`` ──lost──▶ ``down()`` ──▶ connecting, with growing waits to 0.5 s
                        │ refused: said in the log, and tried again, as passwords and users are corrected
                        └──────────────────────────────────────────────────────────▶

txredisapi stops for good when a password is refused, so the password is not given to it but sent here.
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
    """What a Redis wants to know first, and how long it may take to answer."""

    username: str = ""
    password: str = ""
    database: int = 0
    timeout_s: float = 5.0
    primary: bool = False  # only one that says that it is


class OutageLog:
    """What the log has of all connections to one Redis, ``where``: one line when the first fails, one when all work."""

    def __init__(self, where: str) -> None:
        self.where = where
        self._failed: set[RedisConnection] = set()

    def failed(self, connection: RedisConnection, why: str) -> None:
        """It is lost, or was not had."""
        if not self._failed:
            log.warn("redis {where}: {why}; trying again", where=self.where, why=why)
        self._failed.add(connection)

    def works(self, connection: RedisConnection) -> None:
        """It is there."""
        if connection in self._failed:
            self._failed.discard(connection)
            if not self._failed:
                log.info("redis {where}: connected again", where=self.where)


class RedisConnection:
    """See the module. ``up`` gets txredisapi's protocol, with replies as bytes; nothing is sent on it before.

    ``message(channel, content)`` makes it one that is subscribed, which takes no other commands. ``answers``: each
    command is to be answered within ``RedisCredentials.timeout_s``, else the connection is given up.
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
        # Replies are bytes, not what they look like.
        self._factory.charset, self._factory.convertNumbers = None, False
        self._factory.replyTimeout = login.timeout_s if answers else None

    def start(self) -> None:
        """Connect, and go on doing so."""
        self._factory.startConnecting(_Noting(self._endpoint, self))

    def stop(self) -> Deferred[None]:
        """The opposite; fires when the connection is closed."""
        self._stopped = True
        stopped: Deferred[None] = self._factory.disconnect()
        return stopped

    def ask(self, *words: str | bytes | int) -> Deferred[Any]:
        """Send a command. Fails with txredisapi's ``RedisError``, also where no answer comes in time."""
        if self.protocol is None:
            return fail(NotConnected("not connected"))
        answer: Deferred[Any] = self.protocol.execute_command(*words)
        return answer

    def abort(self) -> None:
        """It does not answer: begin anew."""
        if self.protocol is not None:
            self.protocol.transport.abortConnection()

    # --- of the protocol --------------------------------------------------------------------------------------------

    def connected(self, protocol: Any) -> None:
        """A connection is there: log in."""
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
        """The connection is gone."""
        if self.protocol is protocol:
            self.protocol = None
            if not self._stopped:
                self.failed("connection lost")
            self._down()

    def failed(self, why: str) -> None:
        """Say so in the log, unless that is known."""
        self._outages.failed(self, why)


def _check_role(role: list[Any]) -> None:
    if role[0] != b"master":
        raise NotConnected("a replica, not the primary")


class _Kept:
    """A protocol of txredisapi that tells its ``RedisConnection`` what happens."""

    factory: Any

    def connectionMade(self) -> None:
        """For Twisted: it is not ready for others yet."""
        self.factory.keeper.connected(self)

    def begin(self) -> None:
        """It is ready."""
        super().connectionMade()  # type: ignore[misc]  # txredisapi's

    def connectionLost(self, why: Failure) -> None:
        """For Twisted."""
        super().connectionLost(why)  # type: ignore[misc]  # as above
        self.factory.keeper.lost(self)


class _Commands(_Kept, RedisProtocol):  # type: ignore[misc]  # txredisapi has no types
    pass


class _Subscriber(_Kept, SubscriberProtocol):  # type: ignore[misc]  # as above
    def messageReceived(self, pattern: object, channel: bytes, message: bytes) -> None:  # noqa: N802 - txredisapi's
        self.factory.keeper.message(channel, message)


class _CommandFactory(RedisFactory):  # type: ignore[misc]  # as above
    protocol = _Commands
    initialDelay, maxDelay = RETRY_S_MIN, RETRY_S_MAX  # noqa: N815 - txredisapi's names


class _SubscriberFactory(SubscriberFactory):  # type: ignore[misc]  # as above
    protocol = _Subscriber
    initialDelay, maxDelay = RETRY_S_MIN, RETRY_S_MAX  # noqa: N815 - txredisapi's names


@implementer(IStreamClientEndpoint)
class _Noting:
    """An endpoint whose failures are said in the log: txredisapi tries again in silence."""

    def __init__(self, endpoint: IStreamClientEndpoint, keeper: RedisConnection) -> None:
        self._endpoint = endpoint
        self._keeper = keeper

    def connect(self, protocolFactory: Any) -> Deferred[Any]:  # noqa: N803 - Twisted's name
        connecting: Deferred[Any] = self._endpoint.connect(protocolFactory)
        return connecting.addErrback(self._failed)

    def _failed(self, failure: Failure) -> Failure:
        self._keeper.failed(failure.getErrorMessage())
        return failure
