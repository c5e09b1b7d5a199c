"""Taking messages from a queue: deliveries, and the object that an application takes them from.

    driver ──deliver──▶ Consumption ─┬─▶ handler ─▶ acknowledged, or given back when it raises
                                     └─▶ items ──▶ async for
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import ref

from relay.client.events import Event
from relay.client.message_iterator import MessageIterator
from relay.client.protocol.consumers import ConsumerState
from relay.client.queue_leases import AT_WORK, IN_HAND, LOOSE, WAITING, LeaseTracker
from relay.client.queue_worker import QueueWorker, Worker
from relay.client.subscriptions import Confirmable
from relay.errors import ConfigError, RelayError
from relay.wire import handshake, kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.client.driver import Driver

REASON_CHARS_MAX: Final = 200


class Delivery(Event):
    """One message of a queue. Settle it by :meth:`ack` or :meth:`nack`, once; or as a context: leaving it normally
    acknowledges, an exception gives it back."""

    __slots__ = ("_consumption", "generation", "settled", "since", "stage", "until")

    def __init__(self, message: Message, consumption: Consumption) -> None:
        super().__init__(message)
        self._consumption = consumption
        self.settled = False
        # For relay.client.queue_leases: the session that it is held in, when it came, the end of its lease.
        self.generation = consumption.entry.generation
        self.stage = WAITING
        self.since = self.until = 0.0

    @property
    def queue(self) -> str:
        """The queue it is from."""
        return str(self.message.get(kinds.QUEUE, ""))

    @property
    def offset(self) -> int:
        """Its number in the queue."""
        return int(self.message.get(kinds.OFFSET, 0))

    @property
    def deliveries(self) -> int:
        """How often this message was delivered, this time included; 1 for the first."""
        return int(self.message.get(kinds.DELIVERIES, 1))

    @property
    def accepted_at(self) -> int:
        """When it was put, Unix time in ms."""
        return int(self.message.get(kinds.ACCEPTED_AT, 0))

    async def ack(self, *, wait: bool = True) -> None:
        """Acknowledge the message: it is done. With ``wait`` this returns when the server has stored that; without, the
        message may come again if the connection is lost.

        Raises ``NotFound`` if the lease has ended and another consumer has the message, ``ConnectionClosed`` if the
        result is unknown.
        """
        await self._settle(Message(kinds.ACK, self.queue, fields={kinds.OFFSET: self.offset}), wait)

    async def nack(
        self, delay_s: float | None = None, *, dead: bool = False, counts: bool = True, reason: str = "",
        wait: bool = True,
    ) -> None:  # fmt: skip
        """Return the message: it is delivered again after ``delay_s`` (None: the queue's back-off), or with ``dead``
        never. Without ``counts`` this delivery does not count for the queue's ``deliveries_max``, as the message did
        not cause the failure; then ``delay_s`` None means at once. Raises as :meth:`ack`."""
        body: dict[str, Any] = {}
        if not counts:
            body["released"] = True
        if delay_s is not None:
            body["delay_ms"] = int(delay_s * 1000)
        if dead:
            body["dead"] = True
        if reason:
            body["reason"] = reason[:REASON_CHARS_MAX]
        message = handshake.write(kinds.NACK, body, name=self.queue)
        message.fields = {kinds.OFFSET: self.offset}
        await self._settle(message, wait)

    async def release(self) -> None:
        """Return the message unread: the next consumer gets it at once, and this delivery does not count. Does not wait
        for the answer."""
        message = handshake.write(kinds.NACK, {"released": True}, name=self.queue)
        message.fields = {kinds.OFFSET: self.offset}
        await self._settle(message, False)

    async def renew(self) -> None:
        """Renew the lease. The client does so by itself while a handler runs, in the body of ``async with``, and until
        an iterator is asked for the next message; call this for messages that you settle later.

        Raises ``NotFound`` if another consumer has the message, ``Unsupported`` if the server cannot renew leases.
        """
        await self._consumption.holdings.renew(self)

    async def _settle(self, message: Message, wait: bool) -> None:
        if self.settled:
            raise ConfigError("this message has been acknowledged or returned already")
        self.settled = True
        await self._consumption.settle(self, message, wait)

    async def __aenter__(self) -> Self:
        self.stage = AT_WORK
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self.settled:
            return
        if error is None:
            await self.ack()
        else:
            await self.nack(reason=f"{type(error).__name__}: {error}", wait=False)


class Consumption(MessageIterator[Delivery], Confirmable):
    """Takes messages from one queue. Await it for the server's confirmation; iterate over it if there is no handler.
    At most ``credits`` messages are unsettled, so a slow consumer gets no more."""

    def __init__(
        self, driver: Driver, queue: str, handler: Worker | None, explicit: bool,
        on_end: Callable[[RelayError | None], Any] | None,
    ) -> None:  # fmt: skip
        MessageIterator.__init__(self, driver)
        Confirmable.__init__(self, driver)
        self.queue = queue
        self.entry: ConsumerState = ConsumerState(queue, self, {})
        self.holdings = LeaseTracker(driver, self)
        self._handling = None if handler is None else QueueWorker(driver, self, handler, explicit)
        self._on_end = on_end
        self._loop: ref[_Loop] | None = None

    # --- what the driver calls ------------------------------------------------------------------------------------

    def deliver(self, event: Event) -> None:
        """One message."""
        if self.holdings.again(event.message):
            return
        delivery = Delivery(event.message, self)
        self.holdings.add(delivery)
        if self._ended:
            self._release(delivery)  # it was under way when the application stopped
        elif self._handling is None:
            self._items.append(delivery)
            self._wake()
        else:
            self._handling.take(delivery)

    def fail(self, error: RelayError) -> None:
        """The server has refused."""
        self.end(error)
        super().fail(error)

    def end(self, error: RelayError | None) -> None:
        """No more messages will come. ``error``: why, when the application did not wish it."""
        if self._ended:
            return
        self._ended = True
        self._error = error
        self._wake()
        if self._on_end is not None:
            self._driver.callbacks.call(self._on_end, error)
        elif error is not None and self._handling is not None:
            self._driver.callbacks.report(f"{self!r} has ended", error)

    # --- settling -------------------------------------------------------------------------------------------------

    def acknowledge(self, delivery: Delivery) -> None:
        """The handler has done it; nobody waits for the answer."""
        if not delivery.settled:
            delivery.settled = True
            self._tell(delivery, Message(kinds.ACK, self.queue, fields={kinds.OFFSET: delivery.offset}))

    def give_back(self, delivery: Delivery, reason: str) -> None:
        """The handler has not done it."""
        self._refuse(delivery, {"reason": reason[:REASON_CHARS_MAX]})

    def _release(self, delivery: Delivery) -> None:
        self._refuse(delivery, {"released": True})

    def _refuse(self, delivery: Delivery, body: dict[str, Any]) -> None:
        if not delivery.settled:
            delivery.settled = True
            message = handshake.write(kinds.NACK, body, name=self.queue)
            message.fields = {kinds.OFFSET: delivery.offset}
            self._tell(delivery, message)

    def _tell(self, delivery: Delivery, message: Message) -> None:
        core = self._driver.core
        self.holdings.drop(delivery, message.kind == kinds.ACK)
        if core.requests.closed is None or core.closing:
            generation = delivery.generation
            self._driver.run(lambda now: core.consumers.settle(self.entry, generation, message, None, now))

    async def settle(self, delivery: Delivery, message: Message, wait: bool) -> None:
        """Send what a delivery is settled with; see ``Delivery.ack``."""
        consumers, generation = self._driver.core.consumers, delivery.generation
        done = message.kind == kinds.ACK
        if not (wait and done):  # what is refused may come again before the answer
            self.holdings.drop(delivery, done)
        if not wait:
            self._driver.run(lambda now: consumers.settle(self.entry, generation, message, None, now))
            return
        delivery.stage = AT_WORK  # until it is known
        try:
            await self._driver.wait(lambda waiter, now: consumers.settle(self.entry, generation, message, waiter, now))
        except BaseException:
            done = False
            raise
        finally:
            self.holdings.drop(delivery, done)

    # --- for the application --------------------------------------------------------------------------------------

    async def stop(self) -> None:
        """Take no more; what is being handled goes on, what an iterator has not taken goes back."""
        self.end(None)
        waiting = self._items if self._handling is None else self._handling.behind
        items = list(waiting)
        waiting.clear()
        await self._driver.wait(lambda waiter, now: self._driver.core.consumers.leave(self.entry, waiter, now))
        for delivery in items:
            self._release(delivery)

    def goes_on(self) -> bool:
        """Whether what waits here will be dealt with: there is a handler, a loop, or something in hand."""
        in_hand = self._in_hand is not None and not self._in_hand.settled
        return self._handling is not None or in_hand or (self._loop is not None and self._loop() is not None)

    def __aiter__(self) -> AsyncIterator[Delivery]:
        loop = _Loop(self)
        self._loop = ref(loop)
        return loop

    async def __anext__(self) -> Delivery:
        if self._in_hand is not None and self._in_hand.stage == IN_HAND:
            self._in_hand.stage = LOOSE
        while True:
            delivery = await super().__anext__()
            if await self.holdings.keeps(delivery):
                delivery.stage = IN_HAND
                return delivery

    async def __aenter__(self) -> Self:
        return await self.confirmed()

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    def __repr__(self) -> str:
        return f"<Consumption {self.queue}>"


class _Loop:
    """One ``async for`` over a consumption: it is gone when the loop is left, and nobody takes what waits."""

    __slots__ = ("__weakref__", "_consumption")

    def __init__(self, consumption: Consumption) -> None:
        self._consumption = consumption

    def __aiter__(self) -> AsyncIterator[Delivery]:
        return self

    def __anext__(self) -> Awaitable[Delivery]:
        return self._consumption.__anext__()
