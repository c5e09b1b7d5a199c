"""Passes messages from the client's thread to the thread that runs Celery's consumer.

A ``Receiver`` buffers the messages of one kombu queue. The client's thread appends to the buffer and then sets the
connection's ``Wakeup``, on which Celery's event loop waits. Nothing polls.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from relay.celery.prefetch import PrefetchedJob
from relay.celery.session import Session, log, to_kombu_error
from relay.client.consumption import Consumption, Delivery
from relay.client.events import Event
from relay.client.subscriptions import Subscription
from relay.errors import RelayError

Outcome = Callable[[Delivery], Awaitable[None]]

ACK: Final[Outcome] = partial(Delivery.ack, wait=False)
REQUEUE: Final[Outcome] = partial(Delivery.nack, delay_s=0, reason="requeued by Celery", wait=False)
REJECT: Final[Outcome] = partial(Delivery.nack, dead=True, reason="rejected by Celery", wait=False)
RELEASE: Final[Outcome] = Delivery.release

BROADCASTS_MAX: Final = 10_000
"""How many unread messages a temporary queue keeps."""


class Wakeup:
    """An event that another thread can set, and that an event loop can watch like a socket."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._is_set = False

    def fileno(self) -> int:
        return self._reader.fileno()

    def set(self) -> None:
        if not self._is_set:
            self._is_set = True
            self._writer.send(b"!")

    def wait_and_clear(self, timeout_s: float | None) -> None:
        """Wait until the event is set, or the time is over. Look for messages afterwards, or one can be missed."""
        if timeout_s != self._reader.gettimeout():
            self._reader.settimeout(timeout_s)
        with suppress(TimeoutError, BlockingIOError):
            self._reader.recv(64)
        self._is_set = False

    def close(self) -> None:
        self._is_set = True  # Later calls of ``set`` do nothing.
        self._reader.close()
        self._writer.close()


class Arrival(NamedTuple):
    """A received message. If it is a job, the client holds it until ``settle`` is called, from any thread."""

    queue: str
    body: bytes
    is_redelivered: bool = False
    settle: Callable[[Outcome], None] = lambda outcome: None
    prefetched: PrefetchedJob | None = None


def _set_unless_done(future: asyncio.Future[Outcome], outcome: Outcome) -> None:
    if not future.done():  # A client that closes cancels its handlers, and a node's stop settles prefetched jobs.
        future.set_result(outcome)


class Receiver:
    """The messages of one kombu queue that Celery has not seen yet."""

    def __init__(self, session: Session, wakeup: Wakeup, queue: str) -> None:
        self.queue = queue
        self._session = session
        self._wakeup = wakeup
        self._arrivals: deque[Arrival] = deque()
        self._error: RelayError | None = None
        self._has_stopped = False

    @property
    def is_ready(self) -> bool:
        return bool(self._arrivals) or self._error is not None

    def take(self) -> Arrival | None:
        """Return the next message or None, or raise the error with which the node has ended this receiver."""
        if self._error is not None:
            raise to_kombu_error(self._error, is_closed=True) from self._error
        try:
            return self._arrivals.popleft()
        except IndexError:  # Checking first would not do, because another thread can borrow the message.
            return None

    def stop(self) -> None:
        """Stop receiving. During an outage this does not wait, and the node learns of it when the client is back."""
        self._has_stopped = True
        if not self._session.loop.is_running:
            return
        if self._session.client.state == "ready":
            self._session.loop.wait(self._stop())
        else:
            self._session.loop.submit(self._stop())

    async def _stop(self) -> None:
        try:
            await self._leave()
        except RelayError as error:
            log.warning("relay has not confirmed the end of the consumer of %s: %s", self.queue, error)

    async def _leave(self) -> None:
        raise NotImplementedError

    def _on_end(self, error: RelayError | None) -> None:
        if error is not None:
            self._error = error
            self._wakeup.set()


class JobReceiver(Receiver):
    """Consumes a stored queue. Its credits bound the buffer.

    Args:
        gives_back_prefetched: Whether a job that has not started returns to its queue when the node stops.
    """

    _consumption: Consumption

    def __init__(self, session: Session, wakeup: Wakeup, queue: str, gives_back_prefetched: bool = False) -> None:
        super().__init__(session, wakeup, queue)
        self._gives_back_prefetched = gives_back_prefetched

    async def consume(self, name: str, credits: int) -> None:
        self._error = None  # An earlier attempt may have been refused during an election.
        client = self._session.client
        self._consumption = await client.consume(name, self._hold, credits=credits, ack="explicit", on_end=self._on_end)

    def set_credits(self, credits: int) -> None:
        self._session.loop.call_soon(self._consumption.set_credits, credits)

    def lend(self) -> Arrival | None:
        """Return the next message for another connection, or None. Releasing it puts it back into this buffer."""
        arrival = None if self._has_stopped or self._error is not None else self.take()
        if arrival is None:
            return None
        return arrival._replace(settle=partial(self._settle_lent, arrival))

    def _settle_lent(self, arrival: Arrival, outcome: Outcome) -> None:
        if outcome is RELEASE and not self._has_stopped:
            self._arrivals.appendleft(arrival)
            self._wakeup.set()
        else:
            arrival.settle(outcome)

    async def _hold(self, delivery: Delivery) -> None:
        """Wait until Celery settles a job. The client renews the job's lease for as long as this runs."""
        outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        settle = partial(self._session.loop.call_soon, _set_unless_done, outcome)
        prefetched = None
        if self._gives_back_prefetched:
            prefetched = PrefetchedJob(acknowledge=partial(settle, ACK), release=partial(settle, RELEASE))
            self._session.prefetched.add(prefetched)

        self._arrivals.append(Arrival(self.queue, delivery.body, delivery.deliveries > 1, settle, prefetched))
        self._wakeup.set()
        respond = await outcome
        if prefetched is not None:
            self._session.prefetched.remove(prefetched)
        if not delivery.settled:
            await respond(delivery)

    async def _leave(self) -> None:
        try:
            await self._consumption.stop()
        finally:
            while self._arrivals:
                # Each goes to the front of the queue, so this keeps their order.
                self._arrivals.pop().settle(RELEASE)


lenders: Final[WeakValueDictionary[object, JobReceiver]] = WeakValueDictionary()
"""The receivers from whose buffers this process's other connections may take messages, by account and queue.

After its first ``get()``, the ``rpc://`` backend keeps a consumer that it reads only during a ``get()``. All further
results arrive there, while ``ready()`` and ``state`` look for them on another connection.
"""


class BroadcastReceiver(Receiver):
    """Stands in for a temporary queue. It consists of subscriptions, so nothing is left when its process dies."""

    def __init__(self, session: Session, wakeup: Wakeup, queue: str) -> None:
        super().__init__(session, wakeup, queue)
        self._subscriptions: dict[str, Subscription] = {}
        self._has_overflowed = False

    async def subscribe(self, pattern: str) -> None:
        if pattern not in self._subscriptions:
            self._error = None
            client = self._session.client
            self._subscriptions[pattern] = await client.subscribe(pattern, self._on_event, on_end=self._on_end)

    async def unsubscribe(self, pattern: str) -> None:
        if pattern in self._subscriptions:
            await self._subscriptions.pop(pattern).unsubscribe()

    def _on_event(self, event: Event) -> None:
        if len(self._arrivals) < BROADCASTS_MAX:
            self._arrivals.append(Arrival(self.queue, event.body))
            self._wakeup.set()
        elif not self._has_overflowed:
            self._has_overflowed = True
            log.warning("Queue %s has %d unread messages, and drops further ones", self.queue, BROADCASTS_MAX)

    async def _leave(self) -> None:
        await asyncio.gather(*map(self.unsubscribe, self._subscriptions))
