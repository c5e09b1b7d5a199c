"""Calls the ``$raft``, ``$keys`` and ``$config`` procedures."""

from __future__ import annotations

import math
from functools import partial
from typing import Any, Final

from relay.client.driver import Driver
from relay.client.events import Event, compose
from relay.client.runtime import OneShotEvent, sleep
from relay.client.subscriptions import Replies
from relay.errors import DeadlineExceeded, RelayError, Unavailable
from relay.wire import kinds
from relay.wire.bodies import decode_body
from relay.wire.key_groups import DEFAULT_GROUP, procedure_prefix

RETRY_S: Final = 0.2
"""The delay before a retry. It is roughly the shortest time that a Raft election takes."""
CALL_S_MIN: Final = 2.0
"""How long a call may take even if the caller's deadline is nearer, so that ``wait_s=0`` can take a free lock."""


class StoreCalls:
    """Makes the calls of one client.

    It uses the driver and not ``Client``, whose attributes an application's subclass may have replaced.

    Attributes:
        group: The key group in which keys, leases and elections are used.
    """

    def __init__(self, driver: Driver, group: str = DEFAULT_GROUP, deadline: float = math.inf) -> None:
        self.group = group
        self._deadline = deadline
        self._key_prefix = procedure_prefix(group)
        self.driver = driver
        self.runtime = driver.runtime

    def with_deadline(self, deadline: float) -> StoreCalls:
        """Return a copy whose calls end at ``deadline``, or after ``CALL_S_MIN`` if that is later."""
        return StoreCalls(self.driver, self.group, deadline)

    @property
    def session(self) -> str:
        """The ID of the client's current or last session. While it stays the same, so does the store."""
        welcome = self.driver.core.link.welcome
        return "" if welcome is None else welcome.session

    def _limit_timeout(self, timeout_s: float) -> float:
        return min(timeout_s, max(self._deadline - self.runtime.now(), CALL_S_MIN))

    def key_procedure(self, operation: str) -> str:
        """Return the name of the procedure for ``operation``, such as ``put``, in the key group."""
        return f"{self._key_prefix}.{operation}"

    async def call_keys[T](
        self, operation: str, arguments: dict[str, Any], reply_type: type[T], timeout_s: float | None = None
    ) -> T:
        """Like ``call``, for an operation of the key group."""
        return await self.call(self.key_procedure(operation), arguments, reply_type, timeout_s)

    async def call[T](
        self, name: str, arguments: dict[str, Any], reply_type: type[T], timeout_s: float | None = None
    ) -> T:
        """Call a procedure with the arguments that are not None, and decode its reply."""
        message = compose(kinds.PULL, name, _without_none(arguments), {})
        core = self.driver.core
        limit_s = self._limit_timeout(core.options.request_timeout_s if timeout_s is None else timeout_s)
        reply = await self.driver.wait(lambda waiter, now: core.requests.ask(message, waiter, now, timeout_s=limit_s))
        return decode_reply(Event(reply), reply_type)

    def start_keys_call(self, operation: str, arguments: dict[str, Any], timeout_s: float) -> OneShotEvent:
        """Send a call at once, and return an event that fires when it has succeeded or failed.

        The call goes on whether or not anybody waits for it, and a closing client lets it finish.
        """
        message = compose(kinds.PULL, self.key_procedure(operation), arguments, {})
        requests = self.driver.core.requests
        ended = OneShotEvent(self.runtime)

        def answered(_result: object, now: float) -> None:
            self.runtime.call_at(now, ended.fire)  # On Twisted, a waiter would otherwise resume inside the core.

        try:
            self.driver.run(lambda now: requests.ask(message, None, now, timeout_s=timeout_s, answer=answered))
        except RelayError:
            ended.fire()
        return ended

    def open_stream(self, name: str, arguments: dict[str, Any], timeout_s: float) -> Replies:
        """Call a procedure that streams without end. Closing the client, or dropping the result, cancels the call."""
        message = compose(kinds.PULL, name, _without_none(arguments), {})
        driver = self.driver
        driver.check_caller()
        replies = Replies(driver, name)
        limit_s = self._limit_timeout(timeout_s)
        driver.run(lambda now: driver.core.requests.ask(message, replies, now, timeout_s=limit_s, stream=True))
        driver.endless_calls.add(replies)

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
            self.driver.run(partial(self.driver.core.link.switch_server, str(error)))
        await self.sleep(RETRY_S)

    async def sleep(self, seconds: float) -> None:
        """Wait on the client's event loop."""
        await sleep(self.runtime, seconds)


def decode_reply[T](reply: Event, reply_type: type[T]) -> T:
    """Decode the body of ``reply``. Raises ``BadBody``."""
    decoded: T = decode_body(reply.body, reply.message.codec, reply_type)
    return decoded


def _without_none(arguments: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in arguments.items() if value is not None}
