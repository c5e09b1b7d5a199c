"""Queues as an application uses them: put, consume, look after.

async with await client.consume("jobs", handler):        acknowledged when the handler is done, else again
    ...
async for delivery in client.consume("jobs", ack="explicit"):
    async with delivery:                                  the same, by hand
        ...
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Literal, Unpack

import msgspec

from relay.client.consumption import REASON_CHARS_MAX, Consumption, Delivery
from relay.client.events import Extras, compose
from relay.client.queue_worker import Worker
from relay.client.timestamps import set_due
from relay.errors import BadBody, RelayError
from relay.wire import handshake, kinds
from relay.wire.message import Fields, Message
from relay.wire.names import check_name

if TYPE_CHECKING:
    from relay.client.driver import Driver
    from relay.client.protocol.core import ClientCore

INBOX: Final = "$inbox"
"""The queue of the session's own user."""
CREDITS: Final = 8

__all__ = ["INBOX", "REASON_CHARS_MAX", "Consumption", "Delivery", "QueueCalls", "Queued"]


class Queued(msgspec.Struct, frozen=True):
    """The result of putting a message into a queue: it is stored under this number. ``repeated``: since an earlier put
    with the same idempotency key."""

    offset: int
    repeated: bool = False


class QueueCalls:
    """What a client can do with queues."""

    _driver: Driver
    _core: ClientCore

    async def enqueue(
        self,
        queue: str,
        value: Any = b"",
        *,
        name: str = "",
        codec: str | int | None = None,
        filters: Iterable[str] = (),
        deliver_at: int | datetime | None = None,
        delay_s: float | None = None,
        timeout_s: float | None = None,
        **extras: Unpack[Extras],
    ) -> Queued:
        """Put a message into ``queue``, under the route ``name`` (default: the queue's); returns when it is stored.

        ``deliver_at``: not before this time, a ``datetime`` with a time zone or Unix time in ms; ``delay_s``: not
        before so many seconds from now, by this machine's clock. With ``idempotency_key`` it is stored once, however
        often it is sent: the client then sends it again by itself when a session was lost before the answer.
        """
        check_name(queue)
        check_name(name or queue)
        fields: dict[str, Any] = {
            **extras, "queue": queue, "deliver_at": deliver_at, "delay_s": delay_s,
        }  # fmt: skip
        set_due(fields)
        again = bool(extras.get("idempotency_key"))
        if again:
            fields["level"] = 2
        message = compose(kinds.PUSH, name or queue, value, fields, codec, (), filters)
        reply = await self._ask_queue(message, timeout_s, again)
        return Queued(reply.get(kinds.OFFSET, 0), reply.get(kinds.REPEATED, False))

    def consume(
        self,
        queue: str,
        handler: Worker | None = None,
        *,
        credits: int = CREDITS,
        lease_s: float | None = None,
        ack: Literal["auto", "explicit"] = "auto",
        on_end: Callable[[RelayError | None], Any] | None = None,
    ) -> Consumption:
        """Take messages from ``queue`` (``$inbox``: one's own). Await the result for the server's confirmation.

        ``handler(delivery)``: plain, or a coroutine; up to ``credits`` of them are under way at once (1: one after the
        other). When it is done the message is acknowledged, when it raises it is delivered again later; with ``ack``
        ``explicit`` the handler does that. Without a handler, iterate over the result and settle each delivery.
        ``lease_s``: how long one message may take; None: the queue's. A lost session is no end: the queue is consumed
        again, and what was held comes again.
        """
        if queue != INBOX:
            check_name(queue)
        if credits < 1:
            raise BadBody("credits: expected at least 1")
        consumption = Consumption(self._driver, queue, self._core.options.traced(handler), ack == "explicit", on_end)
        fields: Fields = {kinds.CREDITS: credits}
        if lease_s is not None:
            fields[kinds.LEASE_MS] = max(1, int(lease_s * 1000))

        def join(now: float) -> None:
            consumption.entry = self._core.consumers.join(queue, consumption, fields, now)

        self._driver.run(join)
        return consumption

    async def queue(
        self,
        name: str,
        op: str,
        *,
        timeout_s: float | None = None,
        **keys: Any,
    ) -> dict[str, Any]:
        """Look after a queue: ``info``, ``peek``, ``dead``, ``requeue``, ``remove``, ``purge``, ``pause``, ``resume``;
        keys and results: ``docs/protocol.md`` section 9."""
        message = handshake.write(kinds.QUEUE_KIND, {"op": op, **keys}, name=name)
        reply = await self._ask_queue(message, timeout_s, op in ("info", "peek", "dead"))
        found: dict[str, Any] = handshake.read(reply, dict)
        return found

    async def _ask_queue(self, message: Message, timeout_s: float | None, again: bool) -> Message:
        reply: Message = await self._driver.wait(
            lambda waiter, now: self._core.requests.ask(
                message, waiter, now, timeout_s=timeout_s, fate="again" if again else "fail"
            )
        )
        return reply
