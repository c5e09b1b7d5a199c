"""The actions (*effects*) that the client's protocol state machine can request.

The state machine, or *core*, does no I/O. It returns these objects, and ``relay.client.driver`` performs them in order.
The ``waiter``, ``listener`` and ``provider`` fields hold objects that belong to the driver. The core only passes them
back.
"""

from __future__ import annotations

from typing import Any

import msgspec

from relay.client.protocol.reconnect import Address
from relay.errors import RelayError
from relay.wire.message import Message


class Connect(msgspec.Struct, frozen=True):
    """Open a transport, possibly alongside others, and report ``connected(attempt)`` or ``lost(attempt)``."""

    attempt: int
    address: Address


class Chosen(msgspec.Struct, frozen=True):
    """Use this attempt's transport from now on. A ``Hangup`` follows for every other attempt."""

    attempt: int


class Send(msgspec.Struct, frozen=True):
    """Send a message on the transport of ``attempt``, or on the chosen transport if ``attempt`` is 0."""

    message: Message
    attempt: int = 0


class Hangup(msgspec.Struct, frozen=True):
    """Close a transport in any state. If ``abort`` is true, discard its buffered data."""

    attempt: int
    abort: bool


class TokenExpired(msgspec.Struct, frozen=True):
    """Get a new token for a subscription and pass it to ``InterestRegistry.update``. If that fails, unsubscribe."""

    listener: Any
    error: RelayError


class WantToken(msgspec.Struct, frozen=True):
    """Get a token from the application, and then call the core's ``token`` or ``token_failed`` method."""


class Resolve(msgspec.Struct, frozen=True):
    """Complete a request with its response, or with None if no response was needed."""

    waiter: Any
    value: Message | None


class Reject(msgspec.Struct, frozen=True):
    """Fail a request."""

    waiter: Any
    error: RelayError


class Renewed(msgspec.Struct, frozen=True):
    """Notify a subscription or registration that it was restored in a new session. ``message`` is the response."""

    listener: Any
    message: Message


class Progress(msgspec.Struct, frozen=True):
    """Deliver a streamed reply that is not the last."""

    waiter: Any
    message: Message


class Deliver(msgspec.Struct, frozen=True):
    """Deliver an event, push or presence change to ``listeners``, or to ``on_unclaimed`` if there are none."""

    listeners: tuple[Any, ...]
    message: Message


class Call(msgspec.Struct, eq=False):
    """An incoming call that this client is handling. ``deadline`` is on the core's clock."""

    message: Message
    provider: Any
    deadline: float = float("inf")
    done: bool = False


class Invoke(msgspec.Struct, frozen=True):
    """Run the handler for ``call``."""

    call: Call


class Revoke(msgspec.Struct, frozen=True):
    """Cancel the handler for ``call``, because the caller is no longer waiting."""

    call: Call


class Ended(msgspec.Struct, frozen=True):
    """Notify a listener that its subscription, registration or consumer has ended, although it did not ask to stop.

    ``error`` is None if the client closed normally.
    """

    listener: Any
    error: RelayError | None


class Changed(msgspec.Struct, frozen=True):
    """A change of the connection state, as passed to ``on_state``.

    Attributes:
        state: ``connecting``, ``ready`` or ``waiting`` (to reconnect).
        address: The server address.
        resumed: When ready, whether the previous session was resumed.
        lost: In a new session, the number of fire-and-forget frames from the old one that may not have arrived.
        reason: When waiting, why the connection was lost or failed.
        wait_s: When waiting, the delay until the next attempt.
    """

    state: str
    address: Address
    resumed: bool = False
    lost: int = 0
    reason: str = ""
    wait_s: float = 0.0


class Recovered(msgspec.Struct, frozen=True):
    """Report whether the events that the client missed in ``channel`` will be delivered.

    Events can be missed between two sessions, or in a gap within one session.
    """

    channel: str
    recovered: bool


class Gap(msgspec.Struct, frozen=True):
    """Report that at least ``frames`` messages may have been missed, through a fault or because the client was slow."""

    frames: int


class Notice(msgspec.Struct, frozen=True):
    """Report a failure that no caller is waiting for.

    Examples are a rejected publish that was sent with ``ack=False``, and a ``bind`` that fails when it is repeated in a
    new session.
    """

    name: str
    error: RelayError


class Closed(msgspec.Struct, frozen=True):
    """Report that the client has closed permanently. This is the last effect; ``error`` is None on a normal close."""

    error: RelayError | None


Effect = (
    Connect
    | Chosen
    | Send
    | Hangup
    | WantToken
    | Resolve
    | Reject
    | Renewed
    | Progress
    | Deliver
    | Invoke
    | Revoke
    | TokenExpired
    | Ended
    | Changed
    | Recovered
    | Gap
    | Notice
    | Closed
)
