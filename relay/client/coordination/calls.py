"""Calls the ``$raft``, ``$keys`` and ``$config`` procedures."""

from __future__ import annotations

from functools import partial
from typing import Any, Final, TypeVar

from relay.client.driver import Driver
from relay.client.events import Event, compose
from relay.client.subscriptions import Replies
from relay.errors import DeadlineExceeded, RelayError, Unavailable
from relay.wire import kinds
from relay.wire.bodies import decode_body
from relay.wire.key_groups import DEFAULT_GROUP, procedure_prefix

T = TypeVar("T")

RETRY_S: Final = 0.2
"""The delay before a retry. It is roughly the shortest time that a Raft election takes."""


class StoreCalls:
    """Makes the calls of one client.

    It uses the driver and not ``Client``, whose attributes an application's subclass may have replaced.

    Attributes:
        group: The key group in which keys, leases and elections are used.
    """

    def __init__(self, driver: Driver, group: str = DEFAULT_GROUP) -> None:
        self.group = group
        self._key_prefix = procedure_prefix(group)
        self.driver = driver
        self.runtime = driver.runtime

    def key_procedure(self, operation: str) -> str:
        """Return the name of the procedure for ``operation``, such as ``put``, in the key group."""
        return f"{self._key_prefix}.{operation}"

    async def call_keys(
        self, operation: str, arguments: dict[str, Any], reply_type: type[T], timeout_s: float | None = None
    ) -> T:
        """Like ``call``, for an operation of the key group."""
        return await self.call(self.key_procedure(operation), arguments, reply_type, timeout_s)

    async def call(
        self, name: str, arguments: dict[str, Any], reply_type: type[T], timeout_s: float | None = None
    ) -> T:
        """Call a procedure with the arguments that are not None, and decode its reply."""
        message = compose(kinds.PULL, name, _without_none(arguments), {})
        requests = self.driver.core.requests
        reply = await self.driver.wait(lambda waiter, now: requests.ask(message, waiter, now, timeout_s=timeout_s))
        return decode_reply(Event(reply), reply_type)

    def open_stream(self, name: str, arguments: dict[str, Any], timeout_s: float) -> Replies:
        """Call a procedure that streams without end. Closing the client, or dropping the result, cancels the call."""
        message = compose(kinds.PULL, name, _without_none(arguments), {})
        driver = self.driver
        driver._check_caller()
        replies = Replies(driver, name)
        driver.run(lambda now: driver.core.requests.ask(message, replies, now, timeout_s=timeout_s, stream=True))
        driver._endless_calls.add(replies)

        handle = replies._create_handle()
        handle._end_when_dropped()
        return handle

    @property
    def is_closed(self) -> bool:
        """Whether the client is closed or closing."""
        return self.driver.core.requests.closed is not None

    def can_retry(self, error: RelayError) -> bool:
        """Return whether a call that failed with ``error`` may succeed later."""
        return error.temporary and not self.is_closed

    async def prepare_retry(self, error: RelayError) -> None:
        """Wait a moment. If the node is silent or cut off from its store, also move the client to another address."""
        if isinstance(error, Unavailable | DeadlineExceeded):
            self.driver.run(partial(self.driver.core.link._switch_server, str(error)))
        await self.sleep(RETRY_S)

    async def sleep(self, seconds: float) -> None:
        """Wait on the client's event loop."""
        waiter = self.runtime.waiter()
        timer = self.runtime.call_at(self.runtime.now() + seconds, partial(waiter.succeed, None))
        try:
            await waiter
        finally:
            timer.cancel()


def decode_reply(reply: Event, reply_type: type[T]) -> T:
    """Decode the body of ``reply``. Raises ``BadBody``."""
    decoded: T = decode_body(reply.body, reply.message.codec, reply_type)
    return decoded


def _without_none(arguments: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in arguments.items() if value is not None}
