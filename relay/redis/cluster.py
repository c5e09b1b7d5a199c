"""Routes commands to the primaries of a Redis Cluster or Valkey Cluster.

A cluster assigns each key to a hash slot, and each slot to a primary server. This slot map is loaded with CLUSTER
SLOTS. It is refreshed periodically, and whenever a reply or a failure suggests that it has changed. The following error
replies mean that the command had no effect, so it is safe to retry::

    MOVED       the slot has a new owner          update the map and resend
    ASK         the key has already migrated      resend to the other server, after ASKING
    TRYAGAIN    the slot is partly migrated       resend after a short delay

Commands with the same key take effect in the order in which they were submitted. They are normally pipelined. After one
of the errors above, they are sent one at a time until the slot's owner accepts a command. A command whose connection
breaks is never resent, because it may have run. Commands for an unreachable primary fail immediately.

Source: https://valkey.io/topics/cluster-spec/.
"""

from __future__ import annotations

from binascii import crc_hqx
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final

from twisted.internet.defer import Deferred, fail, gatherResults
from twisted.internet.interfaces import IDelayedCall, IReactorTime, IStreamClientEndpoint
from twisted.python.failure import Failure
from txredisapi import RedisError, ResponseError

from relay.config.addresses import format_host_port
from relay.redis.connection import NotSent, RedisConnection, Word

SLOTS: Final = 16_384
REFRESH_INTERVAL_S: Final = 1.0
REFRESH_SOON_S: Final = 0.1
RETRY_S: Final = 0.02
IMMEDIATE_RETRIES: Final = 2
"""The number of redirections that a command follows without a delay.

Further redirections suggest that the servers disagree about the slot's owner, so they are followed after a delay.
"""
WAITING_MAX: Final = 10_000
"""The number of commands that may wait for one key."""
STUCK_S: Final = 10.0
"""How long a slot is considered stuck after a command has timed out waiting for the slot's migration.

During this time, commands for the slot fail instead of waiting. Otherwise an abandoned migration would also delay the
acknowledgements for all other slots.
"""

Address = tuple[str, int]
EndpointFactory = Callable[[str, int], IStreamClientEndpoint]


def slot_of(key: str | bytes) -> int:
    """Return the hash slot of a key or sharded channel. If it has a hash tag in braces, only the tag counts."""
    data = key.encode("utf-8", "surrogatepass") if isinstance(key, str) else key
    tag, brace, _ = data.partition(b"{")[2].partition(b"}")
    return crc_hqx(tag if tag and brace else data, 0) % SLOTS


class _Command:
    """A command that has not finished. ``asking`` is the server to which an ASK redirection sent it."""

    __slots__ = ("asking", "connection", "deadline", "rejections", "result", "words")

    connection: RedisConnection
    """The connection on which it was last sent."""

    def __init__(self, words: tuple[Word, ...], deadline: float) -> None:
        self.words = words
        self.deadline = deadline
        self.result: Deferred[Any] = Deferred()
        self.asking: Address | None = None
        self.rejections = 0


class _KeyQueue:
    """The unfinished commands for one key.

    Attributes:
        rejected: The commands that must be resent. They are resent when no commands are in flight, ahead of the
            commands in ``waiting``.
        address: The server to which the commands in flight were sent.
        serial: Whether only one command may be in flight.
    """

    __slots__ = ("address", "in_flight", "key", "rejected", "serial", "slot", "timer", "waiting")

    def __init__(self, key: str) -> None:
        self.key = key
        self.slot = slot_of(key)
        self.waiting: deque[_Command] = deque()
        self.rejected: list[_Command] = []
        self.in_flight = 0
        self.address: Address | None = None
        self.serial = False
        self.timer: IDelayedCall | None = None


class RedisCluster:
    """The slot map of a cluster, and a connection to each of its primaries.

    Args:
        entry: A connection to any server of the cluster. That server is asked for the slot map if no primary answers.
        connect: Creates the connection to a primary, without starting it.
        timeout_s: How long a command may wait to be accepted.
        changed: Called after the slot map has changed.
    """

    def __init__(
        self,
        entry: RedisConnection,
        connect: Callable[[Address], RedisConnection],
        clock: IReactorTime,
        timeout_s: float,
        changed: Callable[[], object],
    ) -> None:
        self._entry = entry
        self._connect = connect
        self._clock = clock
        self._timeout_s = timeout_s
        self._changed = changed
        self._owners: list[Address | None] = [None] * SLOTS
        self._ranges: list[tuple[int, int, Address]] | None = None
        """The slot ranges from which ``_owners`` was built, or None if a redirection has since changed ``_owners``."""
        self._connections: dict[Address, RedisConnection] = {}
        self._queues: dict[str, _KeyQueue] = {}
        self._stuck_until: dict[int, float] = {}
        self._map_error = ""
        self._source = entry
        self._is_source_suspect = False
        """Whether the server that supplied the slot map may be cut off from the rest of the cluster.

        If so, another server is asked next time.
        """
        self._refresh_timer: IDelayedCall | None = None
        self._loaded = False
        self._stopped = False

    @property
    def error(self) -> str:
        """Why some slots cannot be used, or "" if no such problem is known."""
        for address, connection in self._connections.items():
            if connection.error:
                return f"cluster primary {format_host_port(*address)}: {connection.error}"
        return self._map_error

    @property
    def up(self) -> bool:
        """Whether every slot has a primary, and all primaries are connected."""
        connected = all(connection.protocol is not None for connection in self._connections.values())
        return self._loaded and connected and not self._map_error

    def owner(self, slot: int) -> Address | None:
        """Return the primary that serves ``slot``, if it is known."""
        return self._owners[slot]

    def owners(self) -> set[Address]:
        """Return the primaries that serve any slot."""
        return {address for address in set(self._owners) if address is not None}

    def is_connected(self, key: str) -> bool:
        """Return whether there is a connection to the primary that serves ``key``."""
        address = self._owners[slot_of(key)]
        return address in self._connections and self._connections[address].protocol is not None

    def server_info(self, key: str) -> dict[str, str]:
        """Return the reply to INFO of the primary that serves ``key``. It is empty before the first connection."""
        primary = self.find_primary(key)
        return {} if primary is None else primary.info

    def find_primary(self, key: str) -> RedisConnection | None:
        """Return the connection to the primary that serves ``key``, if that is known."""
        address = self._owners[slot_of(key)]
        return None if address is None else self._connections.get(address)

    @property
    def primaries(self) -> list[RedisConnection]:
        """The connections to the primaries."""
        return list(self._connections.values())

    def start(self) -> None:
        """Load the slot map, and keep it up to date."""
        self._refresh()

    def stop(self) -> Deferred[Any]:
        """Fail the waiting commands and close the connections to the primaries."""
        self._stopped = True
        if self._refresh_timer is not None:
            self._refresh_timer.cancel()
            self._refresh_timer = None

        for queue in list(self._queues.values()):
            if queue.timer is not None:
                queue.timer.cancel()
            self._resume(queue)
        return gatherResults([connection.stop() for connection in list(self._connections.values())])

    # --- commands ---------------------------------------------------------------------------------------------------

    def execute(self, key: str, *words: Word, durable: bool = False) -> Deferred[Any]:
        """Send a command to the primary that serves ``key``. See ``RedisClient.execute``."""
        queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = _KeyQueue(key)
        elif len(queue.waiting) >= WAITING_MAX:
            return fail(NotSent(f"too many commands are waiting for slot {queue.slot}; try again later"))

        command = _Command(words, self._clock.seconds() + self._timeout_s)
        if durable:
            find_tag = partial(self._find_shard_tag, queue.slot)
            command.result.addCallback(lambda reply: command.connection.confirm_write(reply, find_tag))
        queue.waiting.append(command)
        self._send_waiting(queue)
        return command.result

    def _find_shard_tag(self, slot: int) -> str:
        """Return a hash tag of the primary that serves ``slot``, which is the same for all its slots and all nodes."""
        tags = (f"{{{number}}}:" for number in count())
        return next(tag for tag in tags if self._owners[slot_of(tag)] == self._owners[slot])

    def _send_waiting(self, queue: _KeyQueue) -> None:
        """Send a key's waiting commands, as far as that is possible without changing the order in which they run."""
        if queue.rejected and not queue.in_flight:
            queue.waiting.extendleft(reversed(queue.rejected))
            queue.rejected = []

        while queue.waiting and queue.timer is None:
            command = queue.waiting[0]
            address = command.asking or self._owners[queue.slot]
            if queue.in_flight and (queue.serial or address != queue.address):
                return
            if self._stopped:
                queue.waiting.popleft().result.errback(NotSent("the client is stopping"))
                continue

            connection = None if address is None else self._connection(address)
            if connection is not None and connection.protocol is not None and connection.protocol.connected:
                queue.address = address
                self._send(queue, queue.waiting.popleft(), connection)
                continue

            reason = self._describe_outage(queue.slot, address)
            if reason or self._clock.seconds() >= command.deadline:
                self.refresh_soon()
                queue.waiting.popleft().result.errback(
                    NotSent(reason or f"not connected to slot {queue.slot}'s primary")
                )
            else:  # the first attempt to connect is still in progress
                self._pause(queue)

        is_idle = not (queue.waiting or queue.in_flight or queue.timer)
        if is_idle and self._queues.get(queue.key) is queue:
            del self._queues[queue.key]

    def _describe_outage(self, slot: int, address: Address | None) -> str:
        """Return why a slot's primary is not connected, or "" if the first attempt is still in progress."""
        if address is None:
            return f"slot {slot} has no known primary: {self._map_error}" if self._map_error else ""
        error = self._connections[address].error
        return f"cluster primary {format_host_port(*address)}: {error}" if error else ""

    def _send(self, queue: _KeyQueue, command: _Command, connection: RedisConnection) -> None:
        if command.asking is not None:
            connection.execute("ASKING").addErrback(Failure.trap, RedisError)  # the command itself then fails too
        queue.in_flight += 1
        command.connection = connection
        connection.execute(*command.words).addBoth(self._reply_received, queue, command)

    def _reply_received(self, reply: Any, queue: _KeyQueue, command: _Command) -> None:
        queue.in_flight -= 1
        failed = isinstance(reply, Failure)
        if failed and reply.check(ResponseError):
            reply = self._handle_error_reply(queue, command, reply)
        else:
            # This command has run, or may have, so the earlier ones that were rejected can no longer run in order.
            overtaken = queue.rejected
            queue.rejected = []
            if failed:
                self.refresh_soon()
            else:
                queue.serial = queue.serial and command.asking is not None
                self._stuck_until.pop(queue.slot, None)
            for earlier in overtaken:
                earlier.result.errback(NotSent(f"slot {queue.slot} was briefly unavailable; try again"))

        if failed and reply is None:
            queue.rejected.append(command)
        else:
            command.result.callback(reply)
        self._send_waiting(queue)

    def _handle_error_reply(self, queue: _KeyQueue, command: _Command, failure: Failure) -> Failure | None:
        """Handle an error reply. Return None if the command will be resent, or else the failure to report."""
        code, _, details = failure.getErrorMessage().partition(" ")
        if code == "CLUSTERDOWN":
            self._is_source_suspect = True
            self.refresh_soon()
        if code not in ("MOVED", "ASK", "TRYAGAIN") or self._stopped:
            return failure

        command.asking = None
        if code in ("MOVED", "ASK"):
            assert queue.address is not None
            host, _, port = details.partition(" ")[2].rpartition(":")
            address = _resolve_address(host, int(port), queue.address[0])
            if code == "ASK":
                command.asking = address
            else:
                self._moved(queue.slot, address)

        now = self._clock.seconds()
        command.rejections += 1
        if code == "TRYAGAIN" or command.rejections > IMMEDIATE_RETRIES:
            if now >= command.deadline or now < self._stuck_until.get(queue.slot, 0):
                self._stuck_until[queue.slot] = now + STUCK_S
                remedy = "if no resharding is running, use redis-cli --cluster fix"
                return Failure(ResponseError(f"slot {queue.slot} is still migrating; {remedy}"))
            self._pause(queue)
        queue.serial = True
        return None

    def _pause(self, queue: _KeyQueue) -> None:
        if queue.timer is None:
            queue.timer = self._clock.callLater(RETRY_S, self._resume, queue)

    def _resume(self, queue: _KeyQueue) -> None:
        queue.timer = None
        self._send_waiting(queue)

    def _connection(self, address: Address) -> RedisConnection:
        connection = self._connections.get(address)
        if connection is None:
            connection = self._connections[address] = self._connect(address)
            connection.start()
        return connection

    # --- the slot map -----------------------------------------------------------------------------------------------

    def refresh_soon(self) -> None:
        """Reload the slot map without waiting for the next periodic refresh."""
        timer = self._refresh_timer
        if timer is not None and timer.getTime() > self._clock.seconds() + REFRESH_SOON_S:
            timer.reset(REFRESH_SOON_S)

    def _moved(self, slot: int, address: Address) -> None:
        self.refresh_soon()
        if self._owners[slot] != address:
            self._owners[slot] = address
            self._ranges = None
            self._changed()

    def _refresh(self) -> None:
        """Request the slot map.

        As long as there are no problems, the same server is asked each time. Servers learn of changes at different
        times, so alternating between them could bring back an outdated map.
        """
        self._refresh_timer = None
        connections = [self._entry, *self._connections.values()]
        sources = [connection for connection in connections if connection.protocol is not None]
        if self._source not in sources:
            self._source = sources[0] if sources else self._entry
        elif self._is_source_suspect or self.error:
            self._source = sources[(sources.index(self._source) + 1) % len(sources)]
        self._is_source_suspect = False

        protocol = self._source.protocol
        peer = None if protocol is None else protocol.transport.getPeer()
        host = getattr(peer, "host", "127.0.0.1")
        self._source.execute("CLUSTER", "SLOTS").addCallback(self._load_slot_map, host).addBoth(self._refreshed)

    def _refreshed(self, result: Failure | None) -> None:
        if self._stopped:
            return
        if result is not None:
            self._is_source_suspect = True
            if not self._loaded:
                self._map_error = f"cannot load the cluster's slot map: {result.getErrorMessage()}"

        self._refresh_timer = self._clock.callLater(REFRESH_INTERVAL_S, self._refresh)
        if self._is_source_suspect or self.error:
            self._refresh_timer.reset(REFRESH_INTERVAL_S / 4)
        if result is not None:
            result.trap(RedisError)

    def _load_slot_map(self, reply: list[Any], own_host: str) -> None:
        if self._stopped:
            return
        ranges = sorted(
            (first, last, _resolve_address((host or b"").decode(), port, own_host))
            for first, last, (host, port, *_), *_ in reply
        )
        served = sum(last - first + 1 for first, last, _ in ranges)
        if not served and self._loaded:
            self._is_source_suspect = True  # this server has been removed from the cluster
            return

        self._loaded = True
        self._map_error = "" if served == SLOTS else f"only {served} of the cluster's {SLOTS} slots are assigned"
        if ranges != self._ranges:
            self._ranges = ranges
            self._owners = [None] * SLOTS
            for first, last, address in ranges:
                self._owners[first : last + 1] = [address] * (last - first + 1)
            self._changed()

        primaries = {address for _, _, address in ranges}
        for address in primaries:
            self._connection(address)
        in_use = {queue.address for queue in self._queues.values()}
        for address in self._connections.keys() - primaries - in_use:
            self._connections.pop(address).stop()


def _resolve_address(host: str, port: int, own_host: str) -> Address:
    """Return the address that a server reported.

    If its host is unknown, use ``own_host``, the reporting server's host.
    """
    return own_host if host in ("", "?") else host, port
