"""A proxy for one node's connections to Redis, for the faults that a packet filter cannot express."""

from __future__ import annotations

import asyncio
import contextlib


class RedisProxy:
    """Forwards connections from a node's namespace to the same loopback port in the campaign's namespace.

    The addresses that Sentinel and Redis Cluster announce therefore lead through the proxy too.

    Attributes:
        refuses: Whether new connections are closed at once.
        drops_replies: Whether everything that Redis sends is discarded.
        silences_subscribers: Whether that happens on the connections that have subscribed.
        dropped: The number of reads that were discarded.
    """

    def __init__(self) -> None:
        self.refuses = False
        self.drops_replies = False
        self.silences_subscribers = False
        self.dropped = 0
        self._connections: set[asyncio.StreamWriter] = set()
        self._subscribers: set[asyncio.StreamWriter] = set()
        self._damaged: set[asyncio.StreamWriter] = set()

    def disconnect(self) -> None:
        """Close all connections, and refuse new ones."""
        self.refuses = True
        for connection in self._connections:
            connection.transport.abort()

    def mend(self) -> None:
        """Forward everything again. Connections that have lost data are closed, because TCP never skips any."""
        self.refuses = False
        self.drops_replies = False
        self.silences_subscribers = False
        for connection in self._damaged:
            connection.transport.abort()

    async def accept(self, requests: asyncio.StreamReader, node: asyncio.StreamWriter) -> None:
        """Serve one connection of the node."""
        self._connections.add(node)
        # Python 3.11 logs an error for a handler that is cancelled when the loop closes.
        with contextlib.closing(node), contextlib.suppress(OSError, asyncio.CancelledError):
            if not self.refuses:
                replies, redis = await asyncio.open_connection(*node.get_extra_info("sockname"))
                await asyncio.gather(self._pass_requests(requests, redis, node), self._pass_replies(replies, node))
        for connections in (self._connections, self._subscribers, self._damaged):
            connections.discard(node)

    async def _pass_requests(self, requests, redis, node) -> None:
        with contextlib.closing(redis):
            while data := await requests.read(1 << 16):
                if b"SUBSCRIBE\r\n" in data:
                    self._subscribers.add(node)
                redis.write(data)
                await redis.drain()

    async def _pass_replies(self, replies, node) -> None:
        with contextlib.closing(node):
            while data := await replies.read(1 << 16):
                if self.drops_replies or (self.silences_subscribers and node in self._subscribers):
                    self.dropped += 1
                    self._damaged.add(node)
                else:
                    node.write(data)
                    await node.drain()
