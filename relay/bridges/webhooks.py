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
from relay.config.webhooks import Webhook as WebhookConfig
from relay.core.auth.grant import secret_text
from relay.core.channels.user_presence import PREFIX as USER_PREFIX
from relay.core.lifecycle_events import LifecycleEvent, in_trace
from relay.core.metrics import DeliveryCounts, Metrics
from relay.interfaces import IQueueStore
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
"""The number of consecutive rejections after which the receiver is considered down.

A single bad event must not trigger this. The limit is therefore higher than the number of rejections that it takes to
isolate one event by repeatedly halving a batch of a thousand.
"""
DELIVERY_ID_DIGITS: Final = 32
ID_BYTES: Final = 9
SESSION_PREFIX: Final = "$session."


class RequestSpan(Protocol):
    """The tracing span of a webhook request."""

    traceparent: str

    def finish(self, status: int, reason: str = "") -> None:
        """End the span with the HTTP status, or with 0 if there was no response."""


class WebhookSender:
    """Sends the events in one webhook's outbox, with up to ``parallel_max`` concurrent requests."""

    def __init__(self, config: WebhookConfig, shared: WebhookDispatcher, counts: DeliveryCounts) -> None:
        self.config = config
        self._shared = shared
        self._counts = counts
        self._secret = secret_text(config.secret, f"webhook {config.name}").encode()
        self._log_throttle = LogThrottle(shared.clock)
        self._sending: set[Deferred[None]] = set()
        self._running = False
        self._refusals = 0
        self._pauses = 0
        """The number of times that sending has been paused since the receiver went down, or 0 while it is up."""
        self._pause: TimerCall | None = None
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
            shared.store,
            shared.wheel,
            now_ms=lambda: int(shared.unix_time() * 1000),
            random=shared.random,
            later=lambda function: shared.clock.callLater(0, function),
            counts=counts,
            changed=self._send,
        )

    def start(self) -> None:
        """Start sending, beginning with events stored by an earlier run."""
        self._running = True
        self.outbox.start()

    def stop(self) -> None:
        """Cancel requests in flight. Their events are sent again after the next start."""
        self._running = False
        self.outbox.stop()
        if self._pause is not None:
            self._pause.cancel()
        for each in list(self._sending):
            each.cancel()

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
        return 0.0 if self._pause is None else max(0.0, self._paused_until - self._shared.clock.seconds())

    def retry_now(self) -> None:
        """Retry pending events now, skipping any remaining backoff."""
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None
        for group in list(self.outbox.refused):
            group.cancel()
            group.expire()
        self._send()

    def subscribes_to(self, event: LifecycleEvent) -> bool:
        """Return whether this webhook subscribes to the event."""
        config = self.config
        if event.realm != config.realm or event.event not in config.events:
            return False
        channel = event.channel
        return not channel or any(matches(pattern, channel) for pattern in config.channels)

    def _send(self) -> None:
        """Start as many requests as allowed. While the receiver is down, only one request is sent after each pause."""
        while self._running and self._pause is None:
            if len(self._sending) >= (1 if self._pauses else self.config.parallel_max):
                return
            if self._pauses:
                # Alternate between a failed batch and new events, since either could be the problem.
                self._probe_new = not self._probe_new
            group = self.outbox.next(new=self._probe_new and self._pauses > 0)
            if group is None:
                return
            sending = Deferred.fromCoroutine(self._post(group))
            if not sending.called:
                self._sending.add(sending)
            sending.addBoth(self._sent, sending, group)

    async def _post(self, group: OutboxBatch) -> None:
        """Make one delivery attempt."""
        shared, config = self._shared, self.config
        delivery, body = _body(config.name, group.entries)
        stamp = int(shared.unix_time())
        headers = {
            b"Content-Type": b"application/json",
            b"Relay-Webhook": config.name.encode(),
            b"Relay-Delivery": delivery.encode(),
            b"Relay-Signature": signature(self._secret, stamp, body).encode(),
        }
        on_post = shared.on_post
        span = None if on_post is None else on_post(config.name, [each.event for each in group.entries])
        if span is not None:
            headers[b"traceparent"] = span.traceparent.encode()
        try:
            answer = await fetch(
                shared.agent(),
                shared.clock,
                b"POST",
                config.url,
                headers=headers,
                body=body,
                timeout_s=config.timeout_s,
                bytes_max=ANSWER_BYTES_MAX,
            )
        except FetchFailed as error:
            if span is not None:
                span.finish(0, str(error))
            self._failed(group, str(error), refused=False)
            return
        status = answer.status
        if span is not None:
            span.finish(status)
        if 200 <= status <= 299:
            self._refusals = self._pauses = 0
            self.delivered_at = shared.unix_time()
            self.outbox.delivered(group)
        elif status in UNAVAILABLE:
            retry_after_s = min(answer.retry_after_s(shared.unix_time()), RETRY_AFTER_S_MAX)
            self._failed(group, f"status {status}", refused=False, retry_after_s=retry_after_s)
        else:
            self._failed(group, f"status {status}", refused=True)

    def _failed(self, group: OutboxBatch, reason: str, refused: bool, retry_after_s: float = 0.0) -> None:
        """Record a failed attempt. ``retry_after_s`` is the receiver's ``Retry-After`` delay."""
        self._counts.failed += 1
        self._refusals += 1
        self.error, self.error_at = reason, self._shared.unix_time()
        if self._pause is None and (not refused or self._refusals >= REFUSALS_MAX):
            self._pauses += 1
            self._pause_for(max(self.outbox.wait_s(self._pauses), retry_after_s))
        elif retry_after_s:
            self._pause_for(retry_after_s)
        others = self._log_throttle.check("failed")
        if others is not None:
            log.warn(
                "webhook {name}: {count} events were not accepted: {why} ({others} more since the last report)",
                name=self.config.name,
                count=len(group.entries),
                why=reason,
                others=others,
            )
        self.outbox.failed(group, refused)

    def _pause_for(self, seconds: float) -> None:
        """Pause sending for ``seconds``, unless a longer pause is already active."""
        until = self._shared.clock.seconds() + seconds
        if self._pause is not None:
            if until <= self._paused_until:
                return
            self._pause.cancel()
        self._paused_until = until
        self._pause = self._shared.wheel.after(seconds, self._paused)

    def _paused(self) -> None:
        self._pause = None
        self._send()

    def _sent(self, result: object, sending: Deferred[None], group: OutboxBatch) -> None:
        self._sending.discard(sending)
        if isinstance(result, Failure):
            if not result.check(CancelledError):
                log.failure("unexpected error in a request for webhook {name}", failure=result, name=self.config.name)
                self.outbox.failed(group, refused=False)
            elif self._running:
                self.outbox.requeue(group)
        self._send()


class WebhookDispatcher(Service):
    """Routes lifecycle events to all of a node's webhooks.

    ``agent`` is a function that returns Twisted's HTTP client, so that the client is created only when it is needed.
    """

    def __init__(
        self,
        configs: Iterable[WebhookConfig],
        *,
        store: IQueueStore,
        agent: Callable[[], IAgent],
        clock: IReactorTime,
        wheel: TimerWheel,
        unix_time: Callable[[], float],
        random: Callable[[], float],
        random_bytes: Callable[[int], bytes],
        metrics: Metrics,
    ) -> None:
        self.store = store
        self.agent = agent
        self.clock = clock
        self.wheel = wheel
        self.unix_time = unix_time
        self.random = random
        self._metrics = metrics
        self._prefix = random_bytes(ID_BYTES).hex()
        self._count = 0
        self.on_post: Callable[[str, list[bytes]], RequestSpan | None] | None = None
        """A function that starts the tracing span of a request, given the webhook's name and the events.

        It is set only while tracing is enabled.
        """
        self._hooks: dict[tuple[str, str], WebhookSender] = {}
        self.reconfigure(configs)

    def __len__(self) -> int:
        return len(self._hooks)

    def __iter__(self) -> Iterator[WebhookSender]:
        return iter(self._hooks.values())

    def reconfigure(self, configs: Iterable[WebhookConfig]) -> None:
        """Replace the set of webhooks, matching them by realm and name. Raises ``ConfigError``.

        A removed webhook's pending events stay in the store until they expire or it is configured again.
        """
        configured = {(each.realm, each.name): each for each in configs}
        for key in self._hooks.keys() - configured.keys():
            self._hooks.pop(key).stop()
            self._metrics.webhooks.pop(key[1], None)
        for key, config in configured.items():
            hook = self._hooks.get(key)
            if hook is not None:
                hook.reconfigure(config)
                continue
            counts = self._metrics.webhooks[config.name] = DeliveryCounts()
            hook = self._hooks[key] = WebhookSender(config, self, counts)
            if self.running:
                hook.start()

    def enqueue(self, lifecycle_event: LifecycleEvent) -> None:
        """Queue an event for every webhook that subscribes to it."""
        self._count += 1
        event = b""
        lifecycle_event = in_trace(lifecycle_event)
        for hook in self._hooks.values():
            if hook.subscribes_to(lifecycle_event):
                if not event:
                    head = f'{{"id":"{self._prefix}-{self._count:x}",'.encode()
                    event = head + msgspec.json.encode(lifecycle_event)[1:]
                hook.outbox.add(_ordering_key(lifecycle_event), event, lifecycle_event.at)

    # --- Service

    def startService(self) -> None:
        """Start delivering stored and new events."""
        Service.startService(self)
        for hook in self._hooks.values():
            hook.start()

    def stopService(self) -> None:
        """Stop delivering. Undelivered events stay in the outbox."""
        Service.stopService(self)
        for hook in self._hooks.values():
            hook.stop()


def signature(secret: bytes, stamp: int, body: bytes) -> str:
    """Compute the ``Relay-Signature`` header. ``stamp`` is Unix time in seconds."""
    digest = hmac.new(secret, b"%d." % stamp + body, hashlib.sha256).hexdigest()
    return f"t={stamp},v1={digest}"


def _ordering_key(event: LifecycleEvent) -> str:
    """Return the event's ordering key: its channel if it has one, otherwise its session, otherwise its user."""
    if event.channel:
        return event.channel
    return SESSION_PREFIX + event.session if event.session else USER_PREFIX + event.user


def _body(name: str, entries: list[OutboxEntry]) -> tuple[str, bytes]:
    """Return the delivery ID and request body, joining the already encoded events without parsing them."""
    events = b",".join(each.event for each in entries)
    delivery = hashlib.sha256(b"\n".join(_id(each.event) for each in entries)).hexdigest()[:DELIVERY_ID_DIGITS]
    head: dict[str, Any] = {"id": delivery, "webhook": name}
    return delivery, msgspec.json.encode(head)[:-1] + b',"events":[' + events + b"]}"


def _id(event: bytes) -> bytes:
    """Extract the ID that ``WebhookDispatcher.enqueue`` put at the start of an encoded event."""
    return event[7 : event.index(b'"', 7)] if event.startswith(b'{"id":"') else event
