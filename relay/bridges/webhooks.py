"""Webhooks: delivers the node's lifecycle events to configured URLs by HTTP POST.

::

    lifecycle event ─▶ WebhookDispatcher.enqueue ─▶ the outbox of each matching webhook ─▶ POST

    POST url
    Content-Type: application/json
    Relay-Webhook: NAME
    Relay-Delivery: ID
    Relay-Signature: t=UNIX SECONDS,v1=HEX
    traceparent: …                                  if tracing is enabled

    {"id": ID, "webhook": NAME, "events": [{"id", "event", "realm", "at", …}, …]}

``v1`` is the HMAC-SHA256 of the string ``t.BODY``, where ``t`` is the timestamp. The key is the webhook's secret. A 2xx
response acknowledges the events; any other response, or a timeout, causes a retry. An event's ``id`` is unique and
stable across attempts. The delivery ID is derived from the events in the request, so a retry has the same delivery ID
as long as it contains the same events.

A circuit breaker protects failing receivers::

    up ──unreachable, or rejects everything──▶ down ──pause──▶ one request ──accepted──▶ up
                                                 ▲                  │
                                                 └──longer pause────┘

Only configured URLs are contacted, and redirects are not followed.

Events that belong to a trace have a ``traceparent`` field. A request with sampled events continues the trace of the
first in its header, within ``tracing.traced_per_s_max``.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Protocol

import msgspec
from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.iweb import IAgent

from relay.bridges.outbox.outbox import DurableOutbox
from relay.bridges.outbox.partitions import OutboxBatch, OutboxEntry
from relay.config.bridges import Sink as SinkConfig
from relay.config.webhooks import Webhook as WebhookConfig
from relay.core.auth.grant import secret_text
from relay.core.lifecycle_events import LifecycleEvent, with_current_trace
from relay.core.losses import LossReports
from relay.core.metrics import DeliveryCounts, Metrics
from relay.core.outbox_confirmation import gather_writes
from relay.core.outbox_store import OutboxStore
from relay.core.presence.users import PREFIX as USER_PREFIX
from relay.util.http_fetch import FetchFailed, fetch
from relay.util.log_throttle import LogThrottle
from relay.util.timer_wheel import TimerCall, TimerWheel
from relay.wire.names import matches

log = Logger()

ANSWER_BYTES_MAX: Final = 65_536
"""The maximum number of bytes to read from a response body. The body is ignored, because only the status matters."""
RETRY_AFTER_S_MAX: Final = 3600.0
"""The longest ``Retry-After`` delay that is honoured. Such a delay may exceed the webhook's ``retry_s_max``."""
UNAVAILABLE: Final = frozenset((429, 502, 503, 504))
"""The HTTP statuses that indicate a problem with the receiver and not with the events.

After other rejections, a batch of events is split in half to isolate a bad event. After these statuses, it is not.
"""
REFUSALS_MAX: Final = 12
"""The number of consecutive rejections after which sending pauses.

A single bad event must not trigger this. The limit is therefore higher than the number of rejections that it takes to
isolate one event by repeatedly halving a batch of a thousand.
"""
DELIVERY_ID_DIGITS: Final = 32
ID_BYTES: Final = 9
SESSION_PREFIX: Final = "$session."
_EVENT_START: Final = b'{"id":"'


class RequestSpan(Protocol):
    """The tracing span of a webhook request."""

    traceparent: str

    def finish(self, status: int, reason: str = "") -> None:
        """End the span with the HTTP status, or with 0 if there was no response."""


class EventDestination(Protocol):
    """A webhook, or a broker's sink with ``events``."""

    outbox: DurableOutbox

    @property
    def config(self) -> WebhookConfig | SinkConfig:
        """The destination's settings."""

    def subscribes_to(self, event: LifecycleEvent) -> bool:
        """Return whether the destination wants the event."""

    def enqueue(self, event: LifecycleEvent, event_id: str, stored: Deferred[None] | None = None) -> None:
        """Add an event to the outbox. ``stored`` is that of ``DurableOutbox.add``."""


class WebhookSender:
    """Sends the events in one webhook's outbox, with up to ``parallel_max`` concurrent requests."""

    def __init__(self, config: WebhookConfig, dispatcher: WebhookDispatcher, counts: DeliveryCounts) -> None:
        self.config = config
        self._dispatcher = dispatcher
        self._counts = counts
        self._secret = secret_text(config.secret, f"webhook {config.name}").encode()
        self._log_throttle = LogThrottle(dispatcher.clock)
        self._sending: set[Deferred[None]] = set()
        self._running = False
        self._refusals = 0
        self._has_failed = False
        self._pause_count = 0
        """The number of times that sending has been paused since the receiver went down, or 0 while it is up."""
        self._pause_timer: TimerCall | None = None
        self._paused_until = 0.0
        self._probe_new = False
        self.error = ""
        """The reason for the most recent failed request. ``error_at`` is the Unix time of that failure, and
        ``delivered_at`` is the Unix time of the most recent success.
        """
        self.error_at = 0.0
        self.delivered_at = 0.0
        self.outbox = DurableOutbox(
            config,
            dispatcher.store,
            dispatcher.wheel,
            now_ms=lambda: int(dispatcher.unix_time() * 1000),
            random=dispatcher.random,
            later=lambda function: dispatcher.clock.callLater(0, function),
            counts=counts,
            changed=self._send,
            losses=dispatcher.losses,
        )

    def start(self) -> None:
        """Start sending, beginning with events stored by an earlier run."""
        self._running = True
        self.outbox.start()

    def stop(self) -> None:
        """Cancel requests in flight. Their events are sent again after the next start."""
        self.stop_sending()
        self.outbox.stop()

    def stop_sending(self) -> None:
        """Cancel requests in flight and start no more, but continue to store new events."""
        self._running = False
        if self._pause_timer is not None:
            self._pause_timer.cancel()
        for request in list(self._sending):
            request.cancel()

    def reconfigure(self, config: WebhookConfig) -> None:
        """Apply a new configuration with the same name and realm."""
        self.config = self.outbox.config = config
        self._secret = secret_text(config.secret, f"webhook {config.name}").encode()
        self._send()

    @property
    def counts(self) -> DeliveryCounts:
        """This webhook's delivery counters."""
        return self._counts

    @property
    def pause_remaining_s(self) -> float:
        """The seconds left in the current pause, or 0."""
        return 0.0 if self._pause_timer is None else max(0.0, self._paused_until - self._dispatcher.clock.seconds())

    @property
    def is_down(self) -> bool:
        """Whether sending is paused, or events are waiting and the latest request has failed."""
        return bool(self.pause_remaining_s) or (self._has_failed and self._counts.waiting > 0)

    def retry_now(self) -> None:
        """Retry pending events now, skipping any remaining backoff."""
        if self._pause_timer is not None:
            self._pause_timer.cancel()
            self._pause_timer = None
        for batch in list(self.outbox.rejected_batches):
            batch.cancel()
            batch.expire()
        self._send()

    def subscribes_to(self, event: LifecycleEvent) -> bool:
        """Return whether this webhook subscribes to the event."""
        config = self.config
        if event.realm != config.realm or event.event not in config.events:
            return False
        channel = event.channel
        return not channel or any(matches(pattern, channel) for pattern in config.channels)

    def enqueue(self, event: LifecycleEvent, event_id: str, stored: Deferred[None] | None = None) -> None:
        """Add an event to the outbox."""
        encoded = f'{{"id":"{event_id}",'.encode() + msgspec.json.encode(event)[1:]
        self.outbox.add(_ordering_key(event), encoded, event.at, stored=stored)

    def _send(self) -> None:
        """Start as many requests as allowed. While the receiver is down, only one request is sent after each pause."""
        while self._running and self._pause_timer is None:
            is_down = self._pause_count > 0
            parallel_max = 1 if is_down else self.config.parallel_max
            if len(self._sending) >= parallel_max:
                return

            if is_down:
                # Alternate between a failed batch and new events, since either could be the problem.
                self._probe_new = not self._probe_new
            batch = self.outbox.next_batch(new=is_down and self._probe_new)
            if batch is None:
                return

            sending = Deferred.fromCoroutine(self._post(batch))
            if not sending.called:
                self._sending.add(sending)
            sending.addBoth(self._request_finished, sending, batch)

    async def _post(self, batch: OutboxBatch) -> None:
        """Make one delivery attempt."""
        dispatcher = self._dispatcher
        config = self.config
        delivery_id, body = _encode_body(config.name, batch.entries)
        timestamp = int(dispatcher.unix_time())
        headers = {
            b"Content-Type": b"application/json",
            b"Relay-Webhook": config.name.encode(),
            b"Relay-Delivery": delivery_id.encode(),
            b"Relay-Signature": signature(self._secret, timestamp, body).encode(),
        }
        span = None
        if dispatcher.on_post is not None:
            span = dispatcher.on_post(config.name, [entry.event for entry in batch.entries])
        if span is not None:
            headers[b"traceparent"] = span.traceparent.encode()

        try:
            response = await fetch(
                dispatcher.agent(),
                dispatcher.clock,
                b"POST",
                str(config.url),
                headers=headers,
                body=body,
                timeout_s=config.timeout_s,
                bytes_max=ANSWER_BYTES_MAX,
            )
        except FetchFailed as error:
            if span is not None:
                span.finish(0, str(error))
            self._failed(batch, str(error), refused=False)
            return

        status = response.status
        if span is not None:
            span.finish(status)
        if 200 <= status <= 299:
            self._refusals = self._pause_count = 0
            self._has_failed = False
            self.delivered_at = dispatcher.unix_time()
            self.outbox.delivered(batch)
        elif status in UNAVAILABLE:
            retry_after_s = min(response.retry_after_s(dispatcher.unix_time()), RETRY_AFTER_S_MAX)
            self._failed(batch, f"status {status}", refused=False, retry_after_s=retry_after_s)
        else:
            self._failed(batch, f"status {status}", refused=True)

    def _failed(self, batch: OutboxBatch, reason: str, refused: bool, retry_after_s: float = 0.0) -> None:
        """Record a failed attempt. ``retry_after_s`` is the receiver's ``Retry-After`` delay."""
        self._counts.failed += 1
        # On a quiet webhook, no success comes between the retries of a bad event. They have their own backoff.
        is_rejected_retry = refused and len(batch.entries) == 1 and batch.failures > 0
        if not is_rejected_retry:
            self._refusals += 1
        self._has_failed = True
        self.error = reason
        self.error_at = self._dispatcher.unix_time()

        if self._pause_timer is None and (not refused or self._refusals >= REFUSALS_MAX):
            self._pause_count += 1
            self._pause_for(max(self.outbox.retry_delay_s(self._pause_count), retry_after_s))
        elif retry_after_s:
            self._pause_for(retry_after_s)

        suppressed = self._log_throttle.check("failed")
        if suppressed is not None:
            log.warn(
                "webhook {name}: {count} events were not accepted: {why} ({others} more since the last report)",
                name=self.config.name,
                count=len(batch.entries),
                why=reason,
                others=suppressed,
            )
        self.outbox.failed(batch, refused)

    def _pause_for(self, seconds: float) -> None:
        """Pause sending for ``seconds``, unless a longer pause is already active."""
        until = self._dispatcher.clock.seconds() + seconds
        if self._pause_timer is not None:
            if until <= self._paused_until:
                return
            self._pause_timer.cancel()
        self._paused_until = until
        self._pause_timer = self._dispatcher.wheel.call_later(seconds, self._pause_ended)

    def _pause_ended(self) -> None:
        self._pause_timer = None
        self._send()

    def _request_finished(self, result: object, sending: Deferred[None], batch: OutboxBatch) -> None:
        self._sending.discard(sending)
        if isinstance(result, Failure):
            if not result.check(CancelledError):
                log.failure("unexpected error in a request for webhook {name}", failure=result, name=self.config.name)
                self.outbox.failed(batch, refused=False)
            elif self._running:
                self.outbox.requeue(batch)
        self._send()


class WebhookDispatcher(Service):
    """Routes lifecycle events to all of a node's webhooks, and to the brokers' sinks that forward them.

    ``agent`` is a function that returns Twisted's HTTP client, so that the client is created only when it is needed.
    """

    def __init__(
        self,
        configs: Iterable[WebhookConfig],
        *,
        store: OutboxStore,
        agent: Callable[[], IAgent],
        clock: IReactorTime,
        wheel: TimerWheel,
        unix_time: Callable[[], float],
        random: Callable[[], float],
        random_bytes: Callable[[int], bytes],
        metrics: Metrics,
        losses: LossReports,
    ) -> None:
        self.store = store
        self.agent = agent
        self.clock = clock
        self.wheel = wheel
        self.unix_time = unix_time
        self.random = random
        self.losses = losses
        self._metrics = metrics
        self._id_prefix = random_bytes(ID_BYTES).hex()
        self._event_count = 0
        self.on_post: Callable[[str, list[bytes]], RequestSpan | None] | None = None
        """A function that starts the tracing span of a request, given the webhook's name and the events.

        It is set only while tracing is enabled.
        """
        self.sinks: list[EventDestination] = []
        """The brokers' sinks with ``events``. Their outboxes are stopped here, together with those of the webhooks."""
        self._senders: dict[tuple[str, str], WebhookSender] = {}
        self.reconfigure(configs)

    def __len__(self) -> int:
        return len(self._senders)

    def __iter__(self) -> Iterator[WebhookSender]:
        return iter(self._senders.values())

    def reconfigure(self, configs: Iterable[WebhookConfig]) -> None:
        """Replace the set of webhooks, matching them by realm and name. Raises ``ConfigError``.

        A removed webhook's pending events stay in the store until they expire or it is configured again.
        """
        configured = {(config.realm, config.name): config for config in configs}
        for key in self._senders.keys() - configured.keys():
            self._senders.pop(key).stop()
            self._metrics.webhooks.pop(key[1], None)

        for key, config in configured.items():
            sender = self._senders.get(key)
            if sender is not None:
                sender.reconfigure(config)
                continue
            counts = self._metrics.webhooks[config.name] = DeliveryCounts()
            sender = self._senders[key] = WebhookSender(config, self, counts)
            if self.running:
                sender.start()

    def new_event_id(self) -> str:
        """Return a unique event ID."""
        self._event_count += 1
        return f"{self._id_prefix}-{self._event_count:x}"

    def subscribers_of(self, event: LifecycleEvent) -> list[EventDestination]:
        """Return the webhooks and sinks that want an event."""
        destinations: list[EventDestination] = [*self._senders.values(), *self.sinks]
        return [destination for destination in destinations if destination.subscribes_to(event)]

    def has_capacity_for(self, event: LifecycleEvent) -> bool:
        """Return whether an event that could also be sent later should be queued now."""
        return all(destination.outbox.is_less_than_half_full for destination in self.subscribers_of(event))

    def enqueue(self, event: LifecycleEvent, event_id: str = "") -> None:
        """Queue an event for every destination that subscribes to it. By default, it gets a new ID."""
        event_id = event_id or self.new_event_id()
        event = with_current_trace(event)
        for destination in self.subscribers_of(event):
            destination.enqueue(event, event_id)

    def store_event(self, event: LifecycleEvent, event_id: str, is_repeated: bool) -> Deferred[None]:
        """Queue an event, and wait until the destinations with ``store_before_ack`` have stored it.

        Only those destinations get an event that ``is_repeated``.
        """
        event_id = event_id or self.new_event_id()
        writes: list[Deferred[None]] = []
        for destination in self.subscribers_of(event):
            if destination.config.store_before_ack:
                writes.append(Deferred())
                destination.enqueue(event, event_id, writes[-1])
            elif not is_repeated:
                destination.enqueue(event, event_id)
        return gather_writes(writes)

    # --- Service

    def startService(self) -> None:
        """Start delivering stored and new events."""
        Service.startService(self)
        for sender in self._senders.values():
            sender.start()

    def stopService(self) -> None:
        """Stop delivering. Undelivered events stay in the outbox."""
        Service.stopService(self)
        for sender in self._senders.values():
            sender.stop()
        for sink in self.sinks:
            sink.outbox.stop()


def signature(secret: bytes, timestamp: int, body: bytes) -> str:
    """Compute the ``Relay-Signature`` header. ``timestamp`` is Unix time in seconds."""
    digest = hmac.new(secret, b"%d." % timestamp + body, hashlib.sha256).hexdigest()
    return f"t={timestamp},v1={digest}"


def _ordering_key(event: LifecycleEvent) -> str:
    """Return the event's ordering key: its channel if it has one, otherwise its session, otherwise its user."""
    if event.channel:
        return event.channel
    return SESSION_PREFIX + event.session if event.session else USER_PREFIX + event.user


def _encode_body(name: str, entries: list[OutboxEntry]) -> tuple[str, bytes]:
    """Return the delivery ID and request body, joining the already encoded events without parsing them."""
    events = b",".join(entry.event for entry in entries)
    event_ids = b"\n".join(_event_id(entry.event) for entry in entries)
    delivery_id = hashlib.sha256(event_ids).hexdigest()[:DELIVERY_ID_DIGITS]
    envelope: dict[str, Any] = {"id": delivery_id, "webhook": name}
    return delivery_id, msgspec.json.encode(envelope)[:-1] + b',"events":[' + events + b"]}"


def _event_id(event: bytes) -> bytes:
    """Extract the ID that ``WebhookSender.enqueue`` put at the start of an encoded event."""
    if not event.startswith(_EVENT_START):
        return event
    event_id, _, _ = event.removeprefix(_EVENT_START).partition(b'"')
    return event_id
