"""Implements kombu's operations on exchanges, queues and messages.

A kombu queue is normally a relay queue, and the sender does the routing. The *temporary* queues of remote control,
events and broadcast tasks are subscriptions instead. Like RabbitMQ's, they last from their binding until their consumer
is cancelled.

Despite their names, ``_new_queue``, ``_size`` and ``_purge`` are part of kombu's interface for transports.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kombu.exceptions import OperationalError
from kombu.transport import virtual
from kombu.utils.json import loads
from msgspec import Raw

from relay.celery.jobs import Envelope, encode, is_reply, is_task, job_options
from relay.celery.prefetch import PrefetchedJob
from relay.celery.receivers import (
    ACK,
    REJECT,
    RELEASE,
    REQUEUE,
    Arrival,
    BroadcastReceiver,
    JobReceiver,
    Outcome,
    Receiver,
    lenders,
)
from relay.celery.routing import Binding, is_remote_control
from relay.celery.session import log
from relay.client.api import Client
from relay.errors import NotFound
from relay.util.bounded_table import BoundedTable

if TYPE_CHECKING:
    from relay.celery.transport import Transport

_CREDITS_WITHOUT_PREFETCH_LIMIT: Final = 1000
_DECLARATIONS_MAX: Final = 1000
_GET_WAIT_S: Final = 1.0
_EVENT_BINDINGS_AGE_S_MAX: Final = 10.0
_TRANSIENT: Final = 1
"""The ``delivery_mode`` of messages that may be lost, such as events."""


class Consumer(NamedTuple):
    channel: Channel
    tag: str
    receiver: Receiver
    no_ack: bool
    callback: Callable[[virtual.Message], object]


class Channel(virtual.Channel):  # type: ignore[misc]
    """A kombu channel, which has nothing to do with relay's channels. Those of one connection share a session.

    Attributes:
        gives_back_prefetched: Whether new consumers return the jobs that have not started when the node stops.
            Whoever sets this must claim each job before starting it.
    """

    do_restore = False  # The node returns unacknowledged jobs to their queues.

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._transport = connection  # kombu clears ``connection`` when the channel closes.
        self._routing = connection.routing
        self._credits = _CREDITS_WITHOUT_PREFETCH_LIMIT
        self.gives_back_prefetched = False
        self._tags = itertools.count(1)
        self._unsettled: dict[int, Arrival] = {}
        self._reply_tags: set[int] = set()
        self._temporary_queues: dict[str, BroadcastReceiver] = {}
        self._is_durable: BoundedTable[str, bool] = BoundedTable(_DECLARATIONS_MAX)
        """Whether each queue that was recently declared with ``auto_delete`` is also ``durable``."""

    # --- declaring --------------------------------------------------------------------------------------------------

    def exchange_declare(self, exchange: str | None = None, type: str = "direct", *args: Any, **kwargs: Any) -> None:
        if type and type not in self.exchange_types:
            raise OperationalError(f"relay: exchange {exchange} has the type {type}; use direct, topic or fanout")
        super().exchange_declare(exchange, type, *args, **kwargs)

    def _new_queue(self, queue: str, auto_delete: bool = False, durable: bool = False, **kwargs: Any) -> None:
        if auto_delete:
            self._is_durable.put_newest(queue, durable)

    def _is_temporary(self, queue: str, exchange: str) -> bool:
        """Return whether a queue belongs to one process. ``auto_delete`` is not enough: task queues can have it too."""
        if is_remote_control(exchange):
            return True
        if queue not in self._is_durable:
            return False
        exchange_type: str = self.typeof(exchange).type
        return exchange_type == "fanout" or (exchange_type == "topic" and not self._is_durable[queue])

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **kwargs: Any) -> None:
        session = self._transport.session
        if exchange and not is_remote_control(exchange):
            self._routing.store_type(session, exchange, self.typeof(exchange).type)

        if self._is_temporary(queue, exchange):
            if queue not in self._temporary_queues:
                self._temporary_queues[queue] = BroadcastReceiver(session, self._transport.wakeup, queue)
            session.request(self._temporary_queues[queue].subscribe, self._pattern(exchange, routing_key))
        elif exchange:
            self._routing.bind(session, exchange, self._binding(queue, exchange, routing_key))
            self.state.binding_declare(queue, exchange, routing_key, None)

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **kwargs: Any) -> None:
        session = self._transport.session
        if queue in self._temporary_queues:
            session.run(self._temporary_queues[queue].unsubscribe(self._pattern(exchange, routing_key)))
        else:
            self._routing.unbind(session, exchange, self._binding(queue, exchange, routing_key))
            self.state.binding_delete(queue, exchange, routing_key)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **kwargs: Any) -> None:
        if if_empty and self._size(queue):
            return
        self._is_durable.pop(queue, None)
        if queue in self._temporary_queues:
            self._temporary_queues.pop(queue).stop()
            return
        for binding in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, binding.exchange, binding.routing_key)
        self.state.queue_bindings_delete(queue)
        self._purge(queue)

    def get_table(self, exchange: str) -> list[Binding]:
        return self._routing.read_exchange(self._transport.session, exchange).bindings

    def _binding(self, queue: str, exchange: str, routing_key: str) -> Binding:
        return Binding(*self.typeof(exchange).prepare_bind(queue, exchange, routing_key, None))

    def _pattern(self, exchange: str, routing_key: str) -> str:
        return self._routing.channel_pattern(exchange, self.typeof(exchange).type, routing_key)

    def _size(self, queue: str) -> int:
        info = self._manage(queue, "info")
        return info.get("waiting", 0) - info.get("leased", 0)

    def _purge(self, queue: str) -> int:
        return self._manage(queue, "purge").get("removed", 0)

    def _manage(self, queue: str, operation: str) -> dict[str, int]:
        if is_remote_control(queue):
            return {}
        session = self._transport.session
        return session.request(_manage_if_exists, session.client, self._routing.queue_name(queue), operation)

    # --- sending ----------------------------------------------------------------------------------------------------

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **kwargs: Any) -> None:
        """Send a message, and return once it is stored in each queue that it is routed to."""
        session = self._transport.session
        body = encode(message, exchange, routing_key)
        queues = self._route(message, body, exchange, routing_key) if exchange else {routing_key}
        for queue in queues:
            session.request(session.client.enqueue, self._routing.queue_name(queue), body, **job_options(message))

    def _route(self, message: Envelope, body: Raw, exchange: str, routing_key: str) -> set[str]:
        """Send a message to an exchange's temporary queues, and return the stored queues that it belongs in."""
        session = self._transport.session
        if is_remote_control(exchange):
            self._broadcast(body, exchange, routing_key)
            return set()

        is_transient = message["properties"].get("delivery_mode") == _TRANSIENT
        is_event = self.typeof(exchange).type == "topic" and is_transient and not is_task(message)
        if is_event:
            session.check_connected()  # A worker sends events from its main loop, which must not wait for an outage.

        stored = self._routing.read_exchange(session, exchange, _EVENT_BINDINGS_AGE_S_MAX if is_event else 0)
        exchange_type = self.typeof(exchange, default=stored.type)
        if exchange_type.type == "topic" and any(binding.pattern is None for binding in stored.bindings):
            raise OperationalError(
                f"relay: topic exchange {exchange} still has bindings from when it had another type; "
                "give the exchange a new name, or remove those bindings with Queue.unbind_from"
            )
        queues: set[str] = exchange_type.lookup(stored.bindings, exchange, routing_key, None)
        if is_task(message) and not queues and exchange_type.type != "fanout":
            raise OperationalError(
                f"relay: no stored queue is bound to exchange {exchange} with the routing key {routing_key!r}; "
                "correct the task's route, or start a worker that declares the queue"
            )
        if exchange_type.type != "direct":
            self._broadcast(body, exchange, routing_key)
        return queues

    def _broadcast(self, body: Raw, exchange: str, routing_key: str) -> None:
        session = self._transport.session
        channel = self._routing.channel_name(exchange, routing_key)
        session.run(session.client.publish(channel, body, codec="json", count=False))

    # --- receiving --------------------------------------------------------------------------------------------------

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._credits = prefetch_count or _CREDITS_WITHOUT_PREFETCH_LIMIT
        for consumer in self._own_consumers():
            if isinstance(consumer.receiver, JobReceiver):
                consumer.receiver.set_credits(self._credits)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[virtual.Message], object], consumer_tag: str, **kwargs: Any
    ) -> None:
        receiver: Receiver
        if queue in self._temporary_queues:
            receiver = self._temporary_queues[queue]
        elif no_ack:
            receiver = lenders[self._lender_key(queue)] = self._consume(queue, self._credits)
        else:
            receiver = self._consume(queue, self._credits, self.gives_back_prefetched)
        self._transport.consumers.append(Consumer(self, consumer_tag, receiver, no_ack, callback))
        self._transport.wakeup.set()  # Messages may have arrived already.

    def basic_cancel(self, consumer_tag: str) -> None:
        for consumer in self._own_consumers():
            if consumer.tag == consumer_tag:
                self._transport.consumers.remove(consumer)
                self._temporary_queues.pop(consumer.receiver.queue, None)
                consumer.receiver.stop()

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> virtual.Message | None:
        """Return one message, or None. relay has no such request, so this consumes until one arrives."""
        consumed = {consumer.receiver.queue: consumer.receiver for consumer in self._transport.consumers}
        receiver = self._temporary_queues.get(queue) or consumed.get(queue)
        if receiver is not None:
            return self.take_message(receiver, no_ack)

        lender = lenders.get(self._lender_key(queue))
        borrowed = None if lender is None else lender.lend()
        if borrowed is not None:
            return self._to_message(borrowed, no_ack)
        if not self._size(queue):
            return None

        held = sum(arrival.queue == queue for arrival in self._unsettled.values())
        jobs = self._consume(queue, held + 1)
        try:
            self._transport.wait_until(lambda: jobs.is_ready, _GET_WAIT_S)
            return self.take_message(jobs, no_ack)
        finally:
            jobs.stop()

    def take_message(self, receiver: Receiver, no_ack: bool) -> virtual.Message | None:
        """Return a receiver's next message, or None if it has none or that message is malformed."""
        arrival = receiver.take()
        return None if arrival is None else self._to_message(arrival, no_ack)

    def prefetched_job(self, delivery_tag: int) -> PrefetchedJob | None:
        """Return the job of an unsettled message, if it has to be claimed."""
        arrival = self._unsettled.get(delivery_tag)
        return None if arrival is None else arrival.prefetched

    def _to_message(self, arrival: Arrival, no_ack: bool) -> virtual.Message | None:
        tag = next(self._tags)
        self._unsettled[tag] = arrival
        try:
            envelope = loads(arrival.body)
            envelope["properties"]["delivery_tag"] = tag
            envelope["properties"]["delivery_info"]["redelivered"] = arrival.is_redelivered
            message = self.Message(envelope, channel=self)
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            log.error("Rejecting a message in queue %s that Celery did not send: %r", arrival.queue, error)
            self._settle(tag, REJECT)
            return None
        if no_ack:
            self._settle(tag, ACK)
        elif is_reply(message.properties) and arrival.queue in self._is_durable:  # A reply queue has auto_delete.
            self._reply_tags.add(tag)
        return message

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        self._settle(delivery_tag, ACK)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        if not requeue:
            self._settle(delivery_tag, REJECT)
        elif delivery_tag in self._reply_tags:
            # The rpc:// backend requeues a task's state whenever it has looked at it, which is no failure.
            self._settle(delivery_tag, RELEASE)
        else:
            self._settle(delivery_tag, REQUEUE)

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in sorted(self._unsettled, reverse=True):
            self._settle(tag, RELEASE)

    def close(self) -> None:
        for consumer in self._own_consumers():
            self.basic_cancel(consumer.tag)
        for queue in list(self._temporary_queues):
            self.queue_delete(queue)
        self.basic_recover()
        super().close()

    def _consume(self, queue: str, credits: int, gives_back_prefetched: bool = False) -> JobReceiver:
        session = self._transport.session
        receiver = JobReceiver(session, self._transport.wakeup, queue, gives_back_prefetched)
        session.request(receiver.consume, self._routing.queue_name(queue), credits)
        return receiver

    def _lender_key(self, queue: str) -> object:
        return self._transport.session.account, self._routing.queue_name(queue)

    def _own_consumers(self) -> list[Consumer]:
        return [consumer for consumer in self._transport.consumers if consumer.channel is self]

    def _settle(self, tag: int, outcome: Outcome) -> None:
        self._reply_tags.discard(tag)
        arrival = self._unsettled.pop(tag, None)  # A task can finish after its channel has closed.
        if arrival is not None:
            arrival.settle(outcome)


async def _manage_if_exists(client: Client, queue: str, operation: str) -> dict[str, int]:
    try:
        return await client.queue(queue, operation)
    except NotFound:
        return {}  # The node forgets a queue that is empty and has no consumers.
