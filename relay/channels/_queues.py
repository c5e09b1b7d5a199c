"""Named channels, such as those of ``runworker``. Each is a queue on the node. This runs in the background loop."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

import msgspec
from channels.exceptions import ChannelFull

from relay.channels._connection import RETRY_DELAY_S, Connection, Envelope, log
from relay.channels._mailboxes import Mailboxes
from relay.client import Consumption, Delivery
from relay.errors import Full, NotFound, RelayError
from relay.util.bounded_table import BoundedTable

PURGED_QUEUES_MAX: Final = 1000
FORWARDS_MAX: Final = 1000
"""How many messages of groups can be waiting to be added to queues."""


class NamedChannels:
    """Sends to named channels, and fetches their messages one at a time."""

    def __init__(self, connection: Connection, mailboxes: Mailboxes, capacity_of: Callable[[str], int]) -> None:
        self._connection = connection
        self._mailboxes = mailboxes
        self._capacity_of = capacity_of
        self._used_queues: BoundedTable[str, None] = BoundedTable(PURGED_QUEUES_MAX)
        self._fetch_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._forward_lock = asyncio.Lock()
        self._forward_count = 0

    async def send(self, channel: str, envelope: Envelope) -> None:
        """Store a message, or raise ``ChannelFull``. Simultaneous senders can each take the last place."""
        connection = self._connection
        queue = connection.name_of("worker", channel)
        self._used_queues.put_newest(queue, None)

        with suppress(NotFound):  # An empty queue does not exist.
            info = await connection.retry(partial(connection.client.queue, queue, "info"))
            if info["waiting"] >= self._capacity_of(channel):
                raise ChannelFull(f"{channel} has {info['waiting']} unread messages; run a worker, or raise capacity")

        body = msgspec.msgpack.encode(envelope)
        ttl_ms = math.ceil(connection.expiry_s * 1000)
        enqueue = partial(connection.client.enqueue, queue, body, ttl_ms=ttl_ms, idempotency_key=envelope.id)
        try:
            await connection.retry(enqueue)
        except Full as error:
            raise ChannelFull(f"{channel}: {error}") from error

    def forward(self, channel: str, envelope: Envelope) -> None:
        """Pass on a group's message. If several processes do so, its ID lets the queue store it only once."""
        if self._forward_count >= FORWARDS_MAX:
            log.warning("dropping a group's message for %s, because too many are waiting to be stored", channel)
            return
        self._forward_count += 1
        self._connection.spawn(self._forward_in_order(channel, envelope))

    async def fetch(self, channel: str) -> None:
        """Wait for a message, also through an outage, and move it to the channel's mailbox."""
        # A client can consume a queue only once at a time.
        async with self._fetch_locks.setdefault(channel, asyncio.Lock()):
            while True:
                try:
                    return await self._fetch_once(channel)
                except RelayError as error:
                    if not error.temporary or self._connection.error is not None:
                        raise
                await asyncio.sleep(RETRY_DELAY_S)

    async def purge(self) -> None:
        """Empty the queues to which this process has sent."""
        for queue in list(self._used_queues):
            with suppress(NotFound):
                await self._connection.client.queue(queue, "purge")
        self._used_queues.clear()

    async def _forward_in_order(self, channel: str, envelope: Envelope) -> None:
        try:
            async with self._forward_lock:
                await self.send(channel, envelope)
        except ChannelFull as error:
            log.info("dropping a group's message: %s", error)
        finally:
            self._forward_count -= 1

    async def _fetch_once(self, channel: str) -> None:
        # A lasting consumer would prefetch a message, and keep it from other workers if nobody here asked for it.
        connection = self._connection
        consumption = connection.client.consume(connection.name_of("worker", channel), credits=1)
        delivery = None
        try:
            delivery = await anext(consumption, None)
            envelope = None if delivery is None else connection.unpack(delivery)
            if envelope is not None:
                self._mailboxes.put([channel], connection.letter_of(envelope))
        finally:
            await asyncio.shield(connection.spawn(_stop_and_acknowledge(consumption, delivery)))


async def _stop_and_acknowledge(consumption: Consumption, delivery: Delivery | None) -> None:
    """Stop first, because the acknowledgement would bring the next message."""
    with suppress(RelayError):  # Only the wait has failed: the consumer ends in any case.
        await consumption.stop()
    if delivery is not None:
        try:
            await delivery.ack()
        except RelayError as error:
            log.warning("another worker may also get a message of %s: %s", delivery.queue, error)
