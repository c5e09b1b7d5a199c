"""A Redis connection that reconnects automatically, built on txredisapi.

::

    connecting ──▶ AUTH, SELECT, INFO ──▶ ``up(protocol)`` ──lost──▶ ``down()`` ──▶ connecting, with backoff

A rejected login is logged and retried, because the credentials may be corrected on the server. txredisapi gives up
permanently in that case, so this module sends AUTH itself.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable
from typing import Any, Final, NoReturn

import attrs
import hiredis
from twisted.internet import defer
from twisted.internet.defer import Deferred, FirstError, fail, gatherResults
from twisted.internet.error import ConnectionClosed
from twisted.internet.interfaces import IDelayedCall, IReactorTime, IStreamClientEndpoint
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure
from txredisapi import ConnectionError as NotConnected
from txredisapi import (
    InvalidData,
    RedisError,
    RedisFactory,
    RedisProtocol,
    ResponseError,
    SubscriberFactory,
    SubscriberProtocol,
)
from txredisapi import TimeoutError as ReplyTimeout
from zope.interface import implementer

from relay.redis.durability import Durability, WriteConfirmer
from relay.redis.memory import ServerMemory
from relay.redis.replicas import ReplicaRecord
from relay.redis.server_clock import ServerClock, is_forbidden
from relay.util.beat import start_aligned
from relay.util.coroutines import AcyclicDeferred

log = Logger()

RETRY_S_MIN: Final = 0.05
RETRY_S_MAX: Final = 0.5
CHECK_INTERVAL_S: Final = 1.0
LOGIN_ID_BYTES: Final = 6
REASONS_MAX: Final = 4
"""The maximum number of different error messages to log during one outage."""
REPLICA: Final = "the server is a replica; use the address of the primary"
CROSS_SLOT: Final = "CROSSSLOT"
"""The error of a command whose keys may be on different shards."""

Word = str | bytes | int
"""One argument of a command."""


class NotSent(NotConnected):  # type: ignore[misc]  # txredisapi has no types
    """A command was not sent to Redis, so it certainly had no effect."""


@attrs.frozen(kw_only=True)
class RedisCredentials:
    """The login settings and reply timeout for a Redis connection.

    Attributes:
        inspect: Whether to send INFO after logging in, to find out if the server belongs to a Redis Cluster.
        primary: Whether the server must be a primary. This is checked when connecting. Connections that are not
            subscribers repeat the check periodically. The setting is ignored in a Redis Cluster, where the slot map
            identifies the primaries.
        durability: What ``RedisConnection.confirm_write`` waits for.
        untagged_keys: Keys without a hash tag that one script declares; see ``RedisConnection.requires_hash_tags``.
    """

    username: str = ""
    password: str = attrs.field(default="", repr=False)
    database: int = 0
    timeout_s: float = 5.0
    inspect: bool = False
    primary: bool = False
    durability: Durability = attrs.Factory(Durability)
    untagged_keys: tuple[str, ...] = ()


class OutageLog:
    """Logs outages of the Redis server at ``label``.

    Several connections share one instance. It logs each distinct error once, and logs another message when all the
    connections have recovered.
    """

    def __init__(self, label: str) -> None:
        self.label = label
        self._failed: set[RedisConnection] = set()
        self._reasons: set[str] = set()

    def failed(self, connection: RedisConnection, reason: str) -> None:
        """Record that a connection was lost or could not be established."""
        if reason not in self._reasons and len(self._reasons) < REASONS_MAX:
            self._reasons.add(reason)
            log.warn("redis {where}: {why}; trying again", where=self.label, why=reason)
        self._failed.add(connection)

    def mark_healthy(self, connection: RedisConnection) -> None:
        """Record that a connection is working."""
        if connection in self._failed:
            self._failed.discard(connection)
            if not self._failed:
                self._reasons.clear()
                log.info("redis {where}: connected again", where=self.label)


class RedisConnection:
    """One reconnecting, authenticated Redis connection.

    Args:
        up: Called with txredisapi's protocol after login, before any other command is sent. Replies are bytes.
        down: Called when the connection is lost.
        message: If given, this is a subscriber-only connection that calls ``message(channel, content)``.
        answers: Whether to drop the connection if a reply takes longer than ``login.timeout_s``.

    Attributes:
        error: Why the connection is not working. It is "" while connected, and during the first attempt.
        info: The server's reply to INFO at login. It is empty if INFO was not sent or is not permitted.
        login_id: A random ID that changes with every login.
        requires_hash_tags: Whether the server refused ``login.untagged_keys`` at login, although it does not claim to
            be a cluster. Managed services do that if they have several shards behind one address.
        server_clock: The server's clock. It is read at login if the connection carries commands to a primary.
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
        self.error = ""
        self.info: dict[str, str] = {}
        self.login_id = ""
        self.requires_hash_tags = False
        self.server_clock = ServerClock()
        self.memory = ServerMemory()
        self.replicas = ReplicaRecord()
        self.confirmer: WriteConfirmer | None = None
        self._stopped = False
        self._up = up
        self._down = down
        self._login = login
        self._outages = outages
        self._clock = clock
        self._endpoint = endpoint

        self._factory = _CommandFactory(None, None, 1) if message is None else _SubscriberFactory()
        self._factory.owner = self
        self._factory.reply_clock = clock
        self._factory.replyTimeout = login.timeout_s if answers else None

        self._role_checks = LoopingCall(self._check_role)
        self._role_checks.clock = clock
        self._is_checking_role = False

    @property
    def cluster(self) -> bool:
        """Whether the server belongs to a Redis Cluster."""
        return self.info.get("cluster_enabled") == "1"

    def start(self) -> None:
        """Connect, and reconnect after every failure."""
        self._factory.startConnecting(_LoggingEndpoint(self._endpoint, self))

    def stop(self) -> Deferred[None]:
        """Disconnect and stop reconnecting. The Deferred fires when the connection is closed."""
        self._stopped = True
        self._stop_checking()
        stopped: Deferred[None] = self._factory.disconnect()
        return stopped

    def execute(self, *words: Word) -> Deferred[Any]:
        """Send a command. Failures, including timeouts, are reported as txredisapi's ``RedisError``."""
        if self.protocol is None:
            return fail(NotSent(f"not connected: {self.error}" if self.error else "not connected"))
        try:
            answer: Deferred[Any] = self.protocol.send_command(words)
        except RedisError as error:  # the connection is closing, or an argument cannot be encoded
            return fail(NotSent(str(error)))
        return answer

    def send_untracked(self, commands: Iterable[tuple[Word, ...]]) -> None:
        """Send commands on a subscriber connection, if it is up. The protocol's ``intercept`` must take the replies."""
        if self.protocol is not None:
            self.protocol.transport.write(b"".join(self.protocol._build_command(*words) for words in commands))

    def confirm_write(self, reply: object, find_tag: Callable[[], str] = str) -> Any:
        """Pass on the reply to a write once that write is durable. Add this as the command's first callback."""
        confirmer = self.confirmer
        if confirmer is None or not (confirmer.is_needed or confirmer.is_running):  # It must not overtake the others.
            return reply
        return confirmer.confirm(find_tag).addCallback(lambda _: reply)

    def drop(self, reason: str) -> None:
        """Log a failure and reconnect, unless the connection is already down."""
        if self.protocol is not None:
            self.failed(reason)
            self.abort()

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
        if login.inspect or login.primary:
            steps.append(protocol.execute_command("INFO").addErrback(_tolerate_missing_info).addCallback(self._inspect))
        if login.primary and self.message is None:
            steps.append(Deferred.fromCoroutine(self.server_clock.read(protocol.execute_command)))
        if login.untagged_keys and self.message is None:
            steps.append(Deferred.fromCoroutine(self._try_untagged_keys(protocol)))

        logging_in = gatherResults(steps, consumeErrors=True)
        logging_in.addTimeout(login.timeout_s, self._clock)
        logging_in.addCallbacks(
            lambda _: self._logged_in(protocol), lambda failure: self._login_failed(protocol, failure)
        )
        logging_in.addErrback(lambda failure: log.failure("redis {where}", failure=failure, where=self._outages.label))

    def _inspect(self, reply: bytes) -> None:
        self.info = parse_info(reply)
        self.memory.observe(self.info)
        if self.info.get("loading") == "1":
            raise NotConnected("the server is loading its data")
        if self.cluster and self.info.get("redis_version", "").startswith(("5.", "6.")):
            raise NotConnected("a Redis Cluster needs Redis 7.0 or later, or Valkey; upgrade its servers")
        if self._login.primary and not self.cluster and self.info.get("role") == "slave":
            raise NotConnected(REPLICA)
        obstacle = self._login.durability.describe_obstacle(self.info)
        if obstacle:
            raise NotConnected(obstacle)

    async def _try_untagged_keys(self, protocol: Any) -> None:
        keys = self._login.untagged_keys
        try:
            await protocol.execute_command("EVAL", "return", len(keys), *keys)
        except ResponseError as error:
            # Replies arrive in order, so ``info`` has been read.
            if self.cluster or is_forbidden(error):
                self.requires_hash_tags = False
            elif CROSS_SLOT in str(error):
                self.requires_hash_tags = True
            else:
                raise
        else:
            self.requires_hash_tags = False

    def _logged_in(self, protocol: Any) -> None:
        protocol.begin()
        self.protocol = protocol
        self.login_id = secrets.token_hex(LOGIN_ID_BYTES)
        self.error = ""
        self._outages.mark_healthy(self)
        self.replicas.logged_in()
        self._observe_replicas()
        self.confirmer = WriteConfirmer(protocol, self._login.durability, self._login.timeout_s, self.replicas)

        can_be_demoted = self._login.primary and self.info
        if can_be_demoted and self.message is None and not self._stopped:
            start_aligned(self._role_checks, CHECK_INTERVAL_S)
        self._up(protocol)

    def _check_role(self) -> None:
        """Reconnect if the server has become a replica, and keep its replication ID and ``memory`` up to date.

        This has to be polled, because Redis does not disconnect its clients when a primary is demoted.
        """

        def answered(reply: bytes | Failure) -> None:
            self._is_checking_role = False
            if isinstance(reply, Failure):
                reply.trap(RedisError)  # a broken connection is reported by ``lost``
                return
            self.info.update(parse_info(reply))
            self._observe_replicas()
            if self.info.get("role") == "slave" and not self.cluster:
                self.drop(REPLICA)

        if not self._is_checking_role:
            self._is_checking_role = True
            # Redis 6 accepts only one section. Replies arrive in order, so ``answered`` follows this one.
            reading = self.execute("INFO", "memory").addCallback(parse_info)
            reading.addCallbacks(self.memory.observe, lambda failure: failure.trap(RedisError))
            self.execute("INFO", "replication").addBoth(answered)

    def _observe_replicas(self) -> None:
        if self._login.durability.replicas == "connected":
            self.replicas.observe(self.info)
        if self.replicas.has_news and self.protocol is not None:
            recording = Deferred.fromCoroutine(self.replicas.synchronize(self.protocol, lambda: self.replicas.key))
            recording.addErrback(
                lambda failure: failure.trap(RedisError)
            )  # a broken connection is reported by ``lost``

    def _stop_checking(self) -> None:
        if self._role_checks.running:
            self._role_checks.stop()

    def _login_failed(self, protocol: Any, failure: Failure) -> None:
        if failure.check(FirstError):
            first: Any = failure.value
            failure = first.subFailure
        self.failed(describe_login_failure(failure, self._login))
        protocol.transport.abortConnection()

    def lost(self, protocol: Any) -> None:
        """Handle a lost connection."""
        if self.protocol is protocol:
            self.protocol = None
            self._stop_checking()
            if not self.error:
                self.failed("connection lost")
            self._down()

    def failed(self, reason: str) -> None:
        """Record and log a failure, unless the connection is being stopped."""
        if not self._stopped:
            self.error = reason
            self._outages.failed(self, reason)


def limit_attempt(connecting: Deferred[Any], timeout_s: float, clock: IReactorTime) -> Deferred[Any]:
    """End an attempt to connect after ``timeout_s``, so that a vanished host does not delay trying its successor."""

    def timed_out(result: object, timeout_s: float) -> NoReturn:
        raise NotSent(f"no connection after {timeout_s:g} s")

    return connecting.addTimeout(timeout_s, clock, timed_out)


def describe_login_failure(failure: Failure, login: RedisCredentials) -> str:
    """Describe a failed login without revealing the password.

    The description is shown publicly, so the part of a server's error message that may quote the password is removed.
    """
    if failure.check(defer.TimeoutError):
        return f"no answer for {login.timeout_s:g} s"
    text = failure.getErrorMessage().partition(", with args beginning with")[0].rstrip(". ")
    return f"{text}; set the database to 0" if "SELECT is not allowed" in text else text


def _tolerate_missing_info(failure: Failure) -> bytes | Failure:
    """Handle a server that forbids or does not implement INFO, by treating it as a standalone primary."""
    return b"" if is_forbidden(failure.value) else failure


def parse_info(info: bytes) -> dict[str, str]:
    fields = {}
    for line in info.decode(errors="replace").splitlines():
        name, _, value = line.partition(":")
        fields[name] = value
    return fields


class ExplainingMixin:
    """A mixin for txredisapi protocols that fails pending commands with the cause, such as a rejected certificate."""

    replyQueue: Any  # noqa: N815 - txredisapi's name

    def connectionLost(self, reason: Failure) -> None:
        """Fail the pending commands with the cause of the disconnection.

        txredisapi would fail them without the cause.
        """
        self.connected = 0
        while self.replyQueue.waiting and not reason.check(ConnectionClosed):
            self.replyQueue.put(NotConnected(reason.getErrorMessage()))
        super().connectionLost(reason)  # type: ignore[misc]  # txredisapi's


class _ReportingMixin(ExplainingMixin):
    """A mixin for txredisapi protocols that reports connection events to their ``RedisConnection``."""

    factory: Any

    def connectionMade(self) -> None:
        """Start the login, deferring txredisapi's own setup until ``begin``."""
        self.factory.owner.connected(self)

    def begin(self) -> None:
        """Run txredisapi's setup after a successful login."""
        super().connectionMade()  # type: ignore[misc]  # txredisapi's

    def connectionLost(self, reason: Failure) -> None:
        """Report the lost connection."""
        super().connectionLost(reason)
        self.factory.owner.lost(self)


class _RawDataMixin:
    """A mixin for txredisapi protocols that replaces their conversion of each argument and each part of a reply."""

    def _build_command(self, *words: Word, **options: object) -> bytes:
        try:
            command: bytes = hiredis.pack_command(words)  # type: ignore[arg-type]  # its stub allows only one word
        except UnicodeEncodeError as error:
            raise InvalidData(f"an argument is not valid Unicode: {error.reason}") from None
        return command

    def tryConvertData(self, data: object) -> object:  # noqa: N802 - txredisapi's
        return data


class _PendingReply(AcyclicDeferred[Any]):
    """The reply to a command that was sent at ``sent_at_s``."""

    sent_at_s: float


def _fail_if_error(reply: object) -> object:
    """Turn an error reply into a failure. Raising it would make a cycle with the frames that have passed it on."""
    return Failure(reply) if isinstance(reply, Exception) else reply


class _SendingMixin(_RawDataMixin):
    """A mixin that replaces txredisapi's ``execute_command``, which creates two Deferreds and a timer per command."""

    connected: int
    factory: Any
    transport: Any
    replyQueue: Any  # noqa: N815 - txredisapi's name
    _timeout_check: IDelayedCall | None = None

    def send_command(self, words: tuple[Word, ...]) -> Deferred[Any]:
        """Send a command, and return its reply. Raises ``RedisError`` if it cannot be sent."""
        if not self.connected:
            raise NotConnected("Not connected")
        self.transport.write(self._build_command(*words))
        reply = _PendingReply()
        reply.sent_at_s = self.factory.reply_clock.seconds()
        self.replyQueue.waiting.append(reply)
        if self._timeout_check is None and self.factory.replyTimeout:
            self._timeout_check = self.factory.reply_clock.callLater(self.factory.replyTimeout, self._check_timeout)
        return reply.addCallback(_fail_if_error)

    def _check_timeout(self) -> None:
        """Drop the connection if the oldest reply is overdue."""
        self._timeout_check = None
        oldest = next((reply for reply in self.replyQueue.waiting if isinstance(reply, _PendingReply)), None)
        if oldest is None:
            return
        timeout_s = self.factory.replyTimeout
        remaining_s = oldest.sent_at_s + timeout_s - self.factory.reply_clock.seconds()
        if remaining_s > 0:
            self._timeout_check = self.factory.reply_clock.callLater(remaining_s, self._check_timeout)
            return

        while self.replyQueue.waiting:
            self.replyQueue.put(ReplyTimeout(f"Not received Redis response in {timeout_s} seconds"))
        self.transport.abortConnection()

    def connectionLost(self, reason: Failure) -> None:
        """Stop the timer."""
        if self._timeout_check is not None:
            self._timeout_check.cancel()
            self._timeout_check = None
        super().connectionLost(reason)  # type: ignore[misc]  # txredisapi's


class _Commands(_SendingMixin, _ReportingMixin, RedisProtocol):  # type: ignore[misc]  # txredisapi has no types
    pass


class _Subscriber(_SendingMixin, _ReportingMixin, SubscriberProtocol):  # type: ignore[misc]  # as above
    intercept: Callable[[Any], bool] | None = None
    """Sees everything that arrives first, and returns whether it has handled it."""

    def messageReceived(self, pattern: object, channel: bytes, message: bytes) -> None:  # noqa: N802 - txredisapi's
        self.factory.owner.message(channel, message)

    def replyReceived(self, reply: Any) -> None:  # noqa: N802 - txredisapi's
        """Handle the messages of sharded pub/sub, which txredisapi does not support.

        An unsubscription that is not intercepted means that the server ended the subscription.
        """
        if self.intercept is not None and self.intercept(reply):
            return
        kind = reply[0] if type(reply) is list and reply else None
        if kind == b"smessage":
            self.factory.owner.message(reply[1], reply[2])
        elif kind == b"sunsubscribe":
            self.factory.owner.drop("a channel moved to another shard")
        else:
            super().replyReceived(reply)


class _CommandFactory(RedisFactory):  # type: ignore[misc]  # as above
    protocol = _Commands
    initialDelay = RETRY_S_MIN  # noqa: N815 - txredisapi's name
    maxDelay = RETRY_S_MAX  # noqa: N815 - txredisapi's name


class _SubscriberFactory(SubscriberFactory):  # type: ignore[misc]  # as above
    protocol = _Subscriber
    initialDelay = RETRY_S_MIN  # noqa: N815 - txredisapi's name
    maxDelay = RETRY_S_MAX  # noqa: N815 - txredisapi's name


@implementer(IStreamClientEndpoint)
class _LoggingEndpoint:
    """Wraps an endpoint to log connection failures, which txredisapi retries silently."""

    def __init__(self, endpoint: IStreamClientEndpoint, owner: RedisConnection) -> None:
        self._endpoint = endpoint
        self._owner = owner

    def connect(self, protocolFactory: Any) -> Deferred[Any]:  # noqa: N803 - Twisted's name
        connecting: Deferred[Any] = self._endpoint.connect(protocolFactory)
        return connecting.addErrback(self._failed)

    def _failed(self, failure: Failure) -> Failure:
        self._owner.failed(failure.getErrorMessage().rstrip("."))
        return failure
