"""A client for a single Redis server or a Redis Cluster. It detects the kind of server when it connects."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred, fail, gatherResults
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.interfaces import IReactorTime, IStreamClientEndpoint
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.config.addresses import format_host_port
from relay.redis.cluster import Address, EndpointFactory, RedisCluster, slot_of
from relay.redis.connection import REPLICA, NotSent, OutageLog, RedisConnection, RedisCredentials, Word, limit_attempt
from relay.redis.memory import ServerMemory
from relay.redis.script_sender import ScriptSender
from relay.redis.sentinel import SentinelEndpoint

ID_LETTERS: Final = 8
"""The number of characters that are used of a server's replication ID or run ID."""
DRAIN_S: Final = 1.0
FULL_S: Final = 10.0
"""How long Redis counts as full after it has had no memory for a write."""
NOT_JOINED: Final = "this node has not joined the store; try again later, or see its problems"


class RedisClient:
    """Sends each command to the primary server for its key, and switches servers when the primary changes.

    Args:
        entries: The configured endpoints, which are tried in turn.
        endpoint: Creates an endpoint from the host and port of a server in a cluster's slot map.
        label: Describes the configured endpoints in log messages.
        connected: Called whenever a connection for commands has been established.

    Attributes:
        entry: The connection to one of ``entries``. With a single server, it carries all commands.
        cluster: The cluster to which the server of ``entry`` belongs. It is None for a single server, and before the
            first connection.
        observers: Functions to call after ``cluster`` or its slot map has changed.
        only_key: If set, ``execute`` refuses the commands for all other keys. The roster uses this to protect a store
            whose format is not known to be this release's.
    """

    def __init__(
        self,
        entries: Sequence[IStreamClientEndpoint],
        endpoint: EndpointFactory,
        login: RedisCredentials,
        label: str,
        clock: IReactorTime,
        connected: Callable[[], object] = lambda: None,
    ) -> None:
        self._entries = deque(entries)
        self._sentinels = [entry for entry in entries if isinstance(entry, SentinelEndpoint)]
        self._endpoint = endpoint
        self._login = attrs.evolve(login, inspect=True)
        self._outages = OutageLog(label)
        self._clock = clock
        self._on_connected = connected
        self._has_connected = False
        self._full_until_s = 0.0
        self._scripts = ScriptSender(self._send)
        self._dedicated: list[_DedicatedConnection] = []
        self._waiting: list[Deferred[None]] = []
        """The attempts to open a dedicated connection that are waiting to learn which server to connect to."""
        self.cluster: RedisCluster | None = None
        self.observers: list[Callable[[], object]] = []
        self.only_key = ""
        self.entry = RedisConnection(
            _Endpoint(self._connect_entry),
            self._login,
            self._outages,
            clock,
            self._entry_up,
            self._entry_down,
            answers=True,
        )

    @property
    def timeout_s(self) -> float:
        """How long a server may take to answer."""
        return self._login.timeout_s

    @property
    def confirms_writes(self) -> bool:
        """Whether a durable write may currently wait for replicas or the append-only file."""
        if self._login.durability.always_waits:
            return True
        return any(primary.confirmer is not None and primary.confirmer.is_needed for primary in self.primaries)

    @property
    def up(self) -> bool:
        """Whether commands for any key can be sent."""
        return self.entry.protocol is not None if self.cluster is None else self.cluster.up

    @property
    def has_connected(self) -> bool:
        """Whether any primary has ever accepted this client's login."""
        return self._has_connected

    @property
    def error(self) -> str:
        """The reason why Redis, or one of its servers, cannot be used.

        This is "" while everything works, and during the first attempt to connect.
        """
        error = self.entry.error if self.cluster is None else self.cluster.error
        if error:
            return error
        for dedicated in self._dedicated:
            if dedicated.connection.error:
                return dedicated.connection.error
        return ""

    @property
    def primaries(self) -> list[RedisConnection]:
        """The connections that carry commands."""
        return [self.entry] if self.cluster is None else self.cluster.primaries

    @property
    def is_full(self) -> bool:
        """Whether any server has had no memory for a write in the last ``FULL_S`` seconds."""
        return self._clock.seconds() < self._full_until_s

    def mark_full(self) -> None:
        """Record that a server has reached its ``maxmemory``. Call this if a script has caught that error itself."""
        self._full_until_s = self._clock.seconds() + FULL_S

    @property
    def is_memory_low(self) -> bool:
        """Whether any server is approaching the limit of its memory."""
        return any(primary.memory.is_low for primary in self.primaries)

    def memory_of(self, key: str) -> ServerMemory:
        """Return the memory of the primary that serves ``key``."""
        primary = self.entry if self.cluster is None else self.cluster.find_primary(key)
        return ServerMemory() if primary is None else primary.memory

    def replication_id(self, key: str) -> str:
        """Return the start of the replication ID of the primary that serves ``key``, or "" if it is not known.

        The ID changes with every restart and promotion. This copy can be a second old, so scripts use it only where
        they may not call INFO themselves.
        """
        info = self.entry.info if self.cluster is None else self.cluster.server_info(key)
        return replication_id_of(info)

    def start(self) -> None:
        """Connect, and reconnect after every failure."""
        for sentinel in self._sentinels:
            sentinel.start()
        self.entry.start()

    def stop(self) -> Deferred[Any]:
        """Send the waiting commands, and close their connections. Dedicated connections are stopped by their owners."""
        return self.drain().addCallback(lambda _: self._close())

    def drain(self) -> Deferred[None]:
        """Wait until all commands have been sent for good, but for at most ``DRAIN_S``."""
        drained = self._scripts.drain().addTimeout(DRAIN_S, self._clock)
        return drained.addErrback(_ignore_timeout)

    def _close(self) -> Deferred[Any]:
        closing = [self.entry.stop(), *(sentinel.stop() for sentinel in self._sentinels)]
        if self.cluster is not None:
            closing.append(self.cluster.stop())
        return gatherResults(closing)

    def execute(self, key: str, *words: Word, durable: bool = False) -> Deferred[Any]:
        """Send a command that uses ``key``. Any other keys in the command must have the same hash tag.

        Commands with the same ``key`` run in order. Failures are reported as txredisapi's ``RedisError``.

        If ``durable`` is true, the reply is delayed until the configured ``Durability`` is reached, so the replies to
        later commands can overtake it.

        Pass a script with EVAL and its text. ``ScriptSender`` decides whether its digest is enough.
        """
        if self.only_key and key != self.only_key:
            return fail(NotSent(f"not connected: {self.error}" if self.error else NOT_JOINED))
        return self._scripts.execute(key, words, durable).addErrback(self._notice_full_server)

    def _notice_full_server(self, failure: Failure) -> Failure:
        if "OOM command not allowed" in failure.getErrorMessage():
            self.mark_full()
        return failure

    def _send(self, key: str, words: tuple[Word, ...], durable: bool) -> Deferred[Any]:
        if self.cluster is not None:
            return self.cluster.execute(key, *words, durable=durable)
        reply = self.entry.execute(*words)
        if durable:
            reply.addCallback(self.entry.confirm_write)
        return reply.addErrback(self._notice_demotion)

    def connect(
        self,
        key: str,
        up: Callable[[Any], object],
        down: Callable[[], object],
        message: Callable[[bytes, bytes], object] | None = None,
    ) -> RedisConnection:
        """Create a dedicated connection to the primary that serves ``key``, without starting it.

        The connection moves to the new primary whenever the key's primary changes. The other arguments are those of
        ``RedisConnection``.
        """

        def connected(protocol: Any) -> None:
            up(protocol)
            self._reconnect_if_moved(dedicated)  # the slot may have moved during the login

        endpoint = _Endpoint(lambda factory: self._connect_dedicated(dedicated, factory))
        connection = RedisConnection(endpoint, self._login, self._outages, self._clock, connected, down, message)
        dedicated = _DedicatedConnection(slot_of(key), connection)
        self._dedicated.append(dedicated)
        return connection

    def connect_to(
        self,
        address: Address,
        up: Callable[[Any], object],
        down: Callable[[], object],
        message: Callable[[bytes, bytes], object] | None = None,
    ) -> RedisConnection:
        """Create a connection to one server of the cluster, without starting it."""
        endpoint = _Endpoint(lambda factory: self._dial(self._endpoint(*address), factory))
        outages = OutageLog(format_host_port(*address))
        return RedisConnection(endpoint, self._login, outages, self._clock, up, down, message, answers=message is None)

    # --- the configured servers -------------------------------------------------------------------------------------

    def _connect_entry(self, factory: Any) -> Deferred[Any]:
        if self.entry.error:
            self._entries.rotate(-1)
        return self._dial(self._entries[0], factory)

    def _dial(self, endpoint: IStreamClientEndpoint, factory: Any) -> Deferred[Any]:
        connecting: Deferred[Any] = endpoint.connect(factory)
        if isinstance(endpoint, SentinelEndpoint):
            return connecting  # It limits the query and the attempt separately.
        return limit_attempt(connecting, self.timeout_s, self._clock)

    def _entry_up(self, protocol: object) -> None:
        if self.entry.cluster and self.cluster is None:
            self.cluster = RedisCluster(
                self.entry, self._connect_primary, self._clock, self.timeout_s, self._topology_changed
            )
            self.cluster.start()
        elif not self.entry.cluster:
            cluster = self.cluster
            self.cluster = None
            if cluster is not None:
                cluster.stop()
            self._topology_changed()
            self._primary_up(protocol)

    def _entry_down(self) -> None:
        if self.entry.error == REPLICA:
            for dedicated in self._dedicated:
                dedicated.connection.drop(REPLICA)

    def _notice_demotion(self, failure: Failure) -> Failure:
        if self._login.primary and "READONLY" in failure.getErrorMessage():
            self.entry.drop(REPLICA)
        return failure

    def _connect_primary(self, address: Address) -> RedisConnection:
        return self.connect_to(address, self._primary_up, self._primary_down)

    def _primary_up(self, protocol: object) -> None:
        self._has_connected = True
        self._on_connected()

    def _primary_down(self) -> None:
        if self.cluster is not None:
            self.cluster.refresh_soon()

    def _topology_changed(self) -> None:
        for dedicated in self._dedicated:
            self._reconnect_if_moved(dedicated)

        waiting = self._waiting
        self._waiting = []
        for attempt in waiting:
            attempt.callback(None)

        for observer in self.observers:
            observer()

    # --- dedicated connections --------------------------------------------------------------------------------------

    def _connect_dedicated(self, dedicated: _DedicatedConnection, factory: Any) -> Deferred[Any]:
        def connect(_: object = None) -> Deferred[Any]:
            dedicated.address = self._owner(dedicated)
            if self.cluster is not None and dedicated.address is None:
                raise NotSent(f"slot {dedicated.slot} has no known primary")

            endpoint = self._entries[0] if dedicated.address is None else self._endpoint(*dedicated.address)
            return self._dial(endpoint, factory)

        server_known: Deferred[None] = Deferred(lambda cancelled: self._waiting.remove(cancelled))
        if self._has_connected or self._owner(dedicated) is not None:
            server_known.callback(None)
        else:
            self._waiting.append(server_known)
        return server_known.addCallback(connect)

    def _owner(self, dedicated: _DedicatedConnection) -> Address | None:
        return None if self.cluster is None else self.cluster.owner(dedicated.slot)

    def _reconnect_if_moved(self, dedicated: _DedicatedConnection) -> None:
        if dedicated.address != self._owner(dedicated):
            dedicated.connection.drop(f"slot {dedicated.slot} has a new primary")


def replication_id_of(info: Mapping[str, str]) -> str:
    """Return the start of the replication ID in a server's reply to INFO, or "" if there is none."""
    return info.get("master_replid", info.get("run_id", ""))[:ID_LETTERS]


def _ignore_timeout(failure: Failure) -> None:
    """Give up on a server that does not answer. Closing the connection reports the failure of each command."""
    failure.trap(DeferredTimeout)


@attrs.define(eq=False)
class _DedicatedConnection:
    """A connection that always goes to the current primary of one hash slot.

    ``address`` is the server to which it is connected, or None if Redis is not a cluster.
    """

    slot: int
    connection: RedisConnection
    address: Address | None = None


@implementer(IStreamClientEndpoint)
class _Endpoint:
    """An endpoint that calls a function to connect."""

    def __init__(self, connect: Callable[[Any], Deferred[Any]]) -> None:
        self._connect = connect

    def connect(self, protocolFactory: Any) -> Deferred[Any]:  # noqa: N803 - Twisted's name
        return self._connect(protocolFactory)
