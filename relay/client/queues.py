"""The client's work queue API: enqueue, consume and manage.

async with await client.consume("jobs", handler):        # acknowledged when the handler returns
    ...
async for delivery in client.consume("jobs", ack="explicit"):
    async with delivery:                                  # acknowledged when the block ends
        ...
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Literal, Unpack

import msgspec

from relay.client.consumption import Consumption, Delivery
from relay.client.events import Extras, compose
from relay.client.job_attempt import JobPolicy
from relay.client.job_following import JobCalls
from relay.client.job_results import JobResults
from relay.client.queue_worker import Worker
from relay.client.timestamps import set_due
from relay.errors import BadBody, ConfigError, RelayError
from relay.util.retired_arguments import check_retired_argument
from relay.wire import handshake, kinds
from relay.wire._masked_repr import masked_repr
from relay.wire.job_tracking import JobHandle, create_key, with_tracking
from relay.wire.message import Fields, Message
from relay.wire.names import check_name

if TYPE_CHECKING:
    from relay.client.driver import Driver
    from relay.client.protocol.core import ClientCore

INBOX: Final = "$inbox"
"""The name of the current user's inbox queue."""
CREDITS: Final = 8

__all__ = ["INBOX", "Consumption", "Delivery", "QueueCalls", "Queued"]


class Queued(msgspec.Struct, frozen=True):
    """The result of ``Client.enqueue``.

    Attributes:
        offset: The message's sequence number in the queue.
        repeated: Whether a message with the same idempotency key had already been stored.
    """

    offset: int
    repeated: bool = False

    @property
    def handle(self) -> str:
        """The handle of a job that was enqueued with ``track``, or ""."""
        return ""


class _Tracked(Queued, frozen=True):
    """The result for a tracked job. A further field in the base class would break programs that unpack it."""

    handle: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "handle")


class QueueCalls(JobCalls):
    """The queue methods of ``Client``."""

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
        track: bool = False,
        handle_secret: str = "",
        timeout_s: float | None = None,
        **extras: Unpack[Extras],
    ) -> Queued:
        """Add a message to a queue, and return once it is stored.

        Args:
            name: The message name that the consumer sees. The default is the queue's name.
            deliver_at: Do not deliver before this time, a timezone-aware ``datetime`` or Unix time in ms.
            delay_s: Do not deliver for this many seconds, measured on this host's clock.
            track: Return a ``handle``, with which anybody in the realm can follow and cancel the job.
            handle_secret: Needed with both ``track`` and an ``idempotency_key``: a secret of at least 16 characters,
                from which a repeated request derives the same handle.
            extras: Optional message fields (see ``Extras``). With an ``idempotency_key`` the message is stored only
                once, and the client resends it if the session is lost before the response.

        Returns:
            The message's offset, and whether it was a duplicate.

        Raises:
            BadBody: If both ``deliver_at`` and ``delay_s`` are given.
            Denied: If the client may not enqueue to the queue.
            Full: If the queue is full.
        """
        check_name(queue)
        check_name(name or queue)

        fields: dict[str, Any] = {
            **extras,
            "queue": queue,
            "deliver_at": deliver_at,
            "delay_s": delay_s,
        }
        set_due(fields)
        resend = bool(extras.get("idempotency_key"))
        if resend:
            fields["level"] = 2
        if track:
            key = create_key(queue, extras.get("idempotency_key"), handle_secret, self._driver.runtime.random_bytes)
            fields["metadata"] = with_tracking(extras.get("metadata"), key, queue)

        message = compose(kinds.PUSH, name or queue, value, fields, codec, (), filters)
        reply = await self._queue_request(message, timeout_s, resend)
        offset = reply.get(kinds.OFFSET, 0)
        repeated = reply.get(kinds.REPEATED, False)
        return _Tracked(offset, repeated, str(JobHandle(key, offset, queue))) if track else Queued(offset, repeated)

    def consume(
        self,
        queue: str,
        handler: Worker | None = None,
        *,
        credits: int = CREDITS,
        lease_s: float | None = None,
        ack: Literal["auto", "explicit"] = "auto",
        on_end: Callable[[RelayError | None], Any] | None = None,
        time_limit_s: float | None = None,
        track: bool = False,
        cancellable: bool = False,
        validate_results: bool = True,
    ) -> Consumption:
        """Consume messages from a queue.

        Each message must be *settled*, that is, acknowledged or returned to the queue. If the session is lost, the
        consumer is restored in the new session, and unsettled messages are redelivered.

        Args:
            queue: The queue name, or ``$inbox`` for the user's own inbox.
            handler: A function or coroutine function to call with each ``Delivery``. If omitted, iterate over the
                result and settle each delivery yourself.
            credits: The prefetch count: the maximum number of messages that have been delivered but not yet settled. It
                also limits how many handlers run concurrently. Use 1 to process messages in order.
            lease_s: The ack timeout for one message. The default is the queue's own setting.
            ack: With ``auto``, a message is acknowledged when the handler returns and redelivered later if it
                raises. With ``explicit``, the handler must settle it.
            on_end: Called when the consumer ends. The argument is the error, or None if there was none.
            time_limit_s: How long each run of the handler may take. It is then cancelled, and the attempt fails.
            track: Send the handler's return value to the followers of a tracked job. That needs no option if the
                handler declares its return type, or has called ``Delivery.progress``.
            cancellable: Cancel the handler when its job is cancelled, or is no longer this consumer's. Without
                this, only ``Delivery.check`` interrupts it.
            validate_results: Has no effect, because a result is always filtered by the handler's return annotation.
                False is an error.

        Returns:
            The consumer. Await it to wait for the server's confirmation.

        Raises:
            ConfigError: If this client is already consuming ``queue``.
        """
        check_retired_argument("validate_results", validate_results)
        results = None if handler is None else JobResults(handler, track, self._driver.callbacks.warn)
        policy = JobPolicy(time_limit_s=time_limit_s, track=track, cancellable=cancellable, results=results)
        if policy.needs_supervision and handler is None:
            raise ConfigError("time_limit_s, track and cancellable need a handler: consume(queue, handler, ...)")
        if track and ack == "explicit":
            raise ConfigError('track sends the return value with the acknowledgement, so it needs ack="auto"')
        return self._consume(queue, handler, policy, credits, on_end, lease_s, ack == "explicit")

    def _consume(
        self,
        queue: str,
        handler: Worker | None,
        policy: JobPolicy,
        credits: int,
        on_end: Callable[[RelayError | None], Any] | None,
        lease_s: float | None = None,
        explicit: bool = False,
    ) -> Consumption:
        self._driver.check_caller()
        self._driver.run_cleanups()
        if queue != INBOX:
            check_name(queue)
        if credits < 1:
            raise BadBody("credits: expected at least 1")

        consumption = Consumption(self._driver, queue, self._core.options.traced(handler), explicit, on_end, policy)
        fields: Fields = {kinds.CREDITS: credits}
        if lease_s is not None:
            fields[kinds.LEASE_MS] = max(1, int(lease_s * 1000))

        def join(now: float) -> None:
            consumption.entry = self._core.consumers.join(queue, consumption, fields, now)

        self._driver.run(join)
        return consumption._create_handle()

    async def queue(
        self,
        name: str,
        op: str,
        *,
        timeout_s: float | None = None,
        **keys: Any,
    ) -> dict[str, Any]:
        """Inspect or manage a queue.

        Args:
            op: ``info``, ``peek``, ``dead`` (list the dead letters), ``requeue``, ``remove``, ``purge``, ``pause``
                or ``resume``.
            keys: The operation's arguments.

        Returns:
            The operation's result. Arguments and results are listed in ``docs/reference/protocol.md`` section 9.
        """
        message = handshake.write(kinds.QUEUE_KIND, {"op": op, **keys}, name=name)
        is_read_only = op in ("info", "peek", "dead")
        reply = await self._queue_request(message, timeout_s, resend=is_read_only)
        result: dict[str, Any] = handshake.read(reply, dict)
        return result

    async def _queue_request(self, message: Message, timeout_s: float | None, resend: bool) -> Message:
        reply: Message = await self._driver.wait(
            lambda waiter, now: self._core.requests.ask(
                message, waiter, now, timeout_s=timeout_s, fate="again" if resend else "fail"
            )
        )
        return reply
