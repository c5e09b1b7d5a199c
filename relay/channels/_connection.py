"""The layer's connection to relay, and the format of what it sends. Everything here runs in the background loop.

The layer uses these names below its prefix:

    group.GROUP     a channel, to which each process with members of the group subscribes once
    process.ID      a channel with the requests for one process's consumers
    reply.ID        a channel with the replies to one process's requests; it needs no history
    worker.CHANNEL  the queue of a named channel
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic, time
from typing import Any, Final, Literal

import msgspec

from relay.channels._mailboxes import Letter
from relay.client import Client, Event, Published, Subscription
from relay.errors import ConnectionClosed, DeadlineExceeded, RelayError, Unavailable
from relay.util.bounded_table import BoundedTable
from relay.wire import kinds
from relay.wire.names import to_segment

log = logging.getLogger("relay.channels")

REQUEST_TIMEOUT_S: Final = 10.0
"""How long a request waits for a node. That covers a restart or an election, but does not hold up a view for long."""
RETRY_DELAY_S: Final = 0.2
RECENT_IDS_MAX: Final = 4096


class Envelope(msgspec.Struct, array_like=True):
    """What processes send to each other. Only append fields, because a site's processes are upgraded one by one.

    Attributes:
        action: ``send``, ``add`` or ``discard``; or in a reply, ``done``, ``full`` or ``failed``.
        body: The encoded message, or the reason for ``failed``.
        sender: The ID of the process that has made the request.
        id: The idempotency key. A reply has that of its request.
    """

    action: str
    body: bytes = b""
    channel: str = ""
    group: str = ""
    sender: str = ""
    id: str = msgspec.field(default_factory=partial(secrets.token_hex, 12))


_decode_envelope: Final = msgspec.msgpack.Decoder(Envelope).decode


class Connection:
    """A client that sends and receives envelopes.

    Attributes:
        client: The client, once ``open`` has returned.
        error: Why the connection has ended for good, or None.
    """

    def __init__(self, prefix: str, expiry_s: float, on_end: Callable[[RelayError], None]) -> None:
        self.client: Client
        self.error: RelayError | None = None
        self.expiry_s = expiry_s
        self._prefix = prefix
        self._on_end = on_end
        self._recent_ids: BoundedTable[tuple[str, str], None] = BoundedTable(RECENT_IDS_MAX)
        self._tasks: set[asyncio.Future[Any]] = set()

    async def open(self, connect: Callable[..., Awaitable[Client]]) -> None:
        """Connect to a node."""
        try:
            self.client = await connect(on_recovered=_warn_if_lost)
        except RelayError as error:
            self.error = error
            raise
        self.spawn(self._end_with_client())

    def end(self, error: RelayError) -> None:
        """Give up the connection, so that its consumers fail instead of missing messages unawares."""
        if self.error is None:
            self.error = error
            self._on_end(error)
            self.spawn(self.client.close())

    def spawn[T](self, work: Awaitable[T]) -> asyncio.Future[T]:
        """Run ``work`` in a task of its own. asyncio logs its failure, unless somebody awaits it."""
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def name_of(self, kind: Literal["group", "process", "reply", "worker"], name: str) -> str:
        """Return the name of a channel or queue on the node."""
        return f"{self._prefix}.{kind}.{to_segment(name)}"

    async def retry[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Make an idempotent request, and repeat it for a while if a node is starting or has no leader."""
        deadline = monotonic() + REQUEST_TIMEOUT_S
        while True:
            try:
                return await request()
            except DeadlineExceeded as error:
                text = f"the channel layer got no answer from relay within {REQUEST_TIMEOUT_S:g} s ({error})"
                raise Unavailable(f"{text}; check that a node is running", outcome=error.outcome) from None
            except Unavailable:
                if monotonic() >= deadline:
                    raise
            await asyncio.sleep(RETRY_DELAY_S)

    async def publish(self, name: str, envelope: Envelope) -> Published:
        """Publish an envelope, and wait until the node has accepted it."""
        body = msgspec.msgpack.encode(envelope)
        return await self.retry(lambda: self.client.publish(name, body, idempotency_key=envelope.id, count=False))

    async def subscribe(self, name: str, on_envelope: Callable[[Envelope, Event], None]) -> Subscription:
        """Subscribe to a channel. If the node ends the subscription later, the whole connection ends."""
        is_confirmed = False

        def on_event(event: Event) -> None:
            envelope = self.unpack(event)
            if envelope is not None:
                on_envelope(envelope, event)

        def on_end(error: RelayError | None) -> None:
            if is_confirmed and error is not None:
                self.end(error)

        subscription = await self.retry(lambda: self.client.subscribe(name, on_event, on_end=on_end))
        is_confirmed = True
        return subscription

    def unpack(self, event: Event) -> Envelope | None:
        """Return the envelope in an event or job, or None if it is a duplicate or was not sent by a layer."""
        try:
            envelope = _decode_envelope(event.body)
        except msgspec.DecodeError as error:
            log.warning("ignoring a message on %s that no channel layer has sent: %s", event.name, error)
            return None
        # A sender repeats what a lost session left unconfirmed, and only a history would notice that.
        key = (event.name, envelope.id)
        if key in self._recent_ids:
            return None
        self._recent_ids.put_newest(key, None)
        return envelope

    def letter_of(self, envelope: Envelope, event: Event | None = None) -> Letter:
        """Return an envelope's message. If ``event`` is replayed, its time in the history counts towards its expiry."""
        age_s = 0.0
        if event is not None and is_replayed(event):
            age_s = max(0.0, time() - event.message.get(kinds.ACCEPTED_AT) / 1000)
        return Letter(envelope.body, monotonic() + self.expiry_s - age_s)

    async def _end_with_client(self) -> None:
        error = await self.client.wait_closed()
        self.end(error or ConnectionClosed("the channel layer has been closed", temporary=False))


def is_replayed(event: Event) -> bool:
    """Return whether an event was read from a history. A live one has no time."""
    return event.message.get(kinds.ACCEPTED_AT) is not None


def _warn_if_lost(name: str, is_recovered: bool) -> None:
    is_reply_channel = name.split(".")[-2] == "reply"  # It needs no history, because its requests time out.
    if not is_recovered and not is_reply_channel:
        log.warning("consumers may have missed messages on %s; give it a longer or a durable history", name)
