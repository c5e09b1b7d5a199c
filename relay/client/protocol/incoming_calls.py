"""Routes incoming calls and pushes to the client's handlers.

A call goes to the first of these that exists:

1. The registration with the call's exact name.

2. The matching pattern with the most literal segments.

3. A local route. It handles calls that are addressed to this user or session, and is not registered with the server.

If nothing matches, the call is rejected with ``no_provider``. A push without a route of its own goes to a registration,
but never to a route for calls. No registration gets a message with the field ``lacks_call``.

A call that arrives while its procedure is being unregistered is refused with ``no_provider``. The Go client handles it.
"""

from __future__ import annotations

from typing import Any

from relay.client.options import ClientOptions
from relay.client.protocol.deadlines import Deadline, Deadlines
from relay.client.protocol.effects import Call, Deliver, Effect, Ended, Invoke, Revoke
from relay.client.protocol.requests import Requests, error_message
from relay.client.protocol.subscriptions import InterestRegistry, rank
from relay.errors import Cancelled, DeadlineExceeded, LimitExceeded, NoProvider, RelayError, RemoteProtocolError
from relay.util.cycles import copy_error
from relay.wire import handshake, kinds
from relay.wire.message import Fields, Message
from relay.wire.names import PatternTable


class LocalRoute:
    """A local handler for the pushes or calls whose names match ``pattern``.

    ``target`` is the object that receives them. This module only passes it on.
    """

    __slots__ = ("__weakref__", "pattern", "target")

    def __init__(self, pattern: str, target: Any) -> None:
        self.pattern = pattern
        self.target = target


class IncomingCalls:
    """Tracks one client's local routes and the calls that it is handling."""

    def __init__(
        self,
        requests: Requests,
        registrations: InterestRegistry[handshake.RegisterOptions],
        deadlines: Deadlines,
        options: ClientOptions,
        effects: list[Effect],
    ) -> None:
        self._pushes: PatternTable[LocalRoute] = PatternTable()
        self._push_routes: dict[LocalRoute, None] = {}
        self.pulls: PatternTable[LocalRoute] = PatternTable()
        self._requests = requests
        self._registrations = registrations
        self._deadlines = deadlines
        self._calls_max = options.calls_max
        self._effects = effects
        self._running_calls: dict[int, tuple[Call, Deadline]] = {}

    def __len__(self) -> int:
        return len(self._running_calls)

    def listen(self, route: LocalRoute) -> None:
        """Add a route for pushes. Raises ``ConnectionClosed`` if the client is closed."""
        if self._requests.closed is not None:
            raise copy_error(self._requests.closed)
        self._pushes.add(route.pattern, route)
        self._push_routes[route] = None

    def ignore(self, route: LocalRoute) -> None:
        """Remove a route for pushes."""
        self._pushes.remove(route.pattern, route)
        self._push_routes.pop(route, None)

    def close(self, error: RelayError | None) -> None:
        """Cancel all calls and end all push routes because the client has closed."""
        self.revoke_all()
        for route in self._push_routes:
            self._effects.append(Ended(route.target, error))
        self._push_routes = {}
        self._pushes = PatternTable()
        self.pulls = PatternTable()

    def _registration_for(self, message: Message) -> Any:
        """Return the registration that a call or push may run, or None."""
        return None if message.get(kinds.LACKS_CALL) else self._registrations.best(message.name)

    def provider(self, message: Message) -> Any:
        """Return the provider for a call, or None."""
        registered = self._registration_for(message)
        if registered is not None:
            return registered
        routes = self.pulls.match(message.name)
        return max(routes, key=lambda route: rank(route.pattern)).target if routes else None

    def pull(self, message: Message, now: float) -> None:
        """Handle an incoming call. Raises ``RemoteProtocolError`` if its ``seq`` is missing or in use."""
        if not message.seq or message.seq in self._running_calls:
            raise RemoteProtocolError(f"{message.describe()}: its seq is 0 or in use")

        provider = self.provider(message)
        if provider is None:
            self._send_error(message.seq, NoProvider(f"this client does not provide {message.name}"), now)
        elif len(self._running_calls) >= self._calls_max:
            error = LimitExceeded(
                f"this client is answering {len(self._running_calls)} calls, its limit (calls_max)", temporary=True
            )
            self._send_error(message.seq, error, now)
        else:
            deadline_ms = message.get(kinds.DEADLINE_MS)
            deadline = now + deadline_ms / 1000 if deadline_ms is not None else float("inf")
            call = Call(message, provider, deadline)
            timeout = self._deadlines.add(deadline, lambda now: self._expire(call, now))
            self._running_calls[message.seq] = (call, timeout)
            self._effects.append(Invoke(call))

    def cancel(self, message: Message, now: float) -> None:
        """Cancel a call at the server's request, and respond with a ``cancelled`` error."""
        if message.seq in self._running_calls:
            call, _ = self._running_calls[message.seq]
            self._effects.append(Revoke(call))
            self.fail(call, Cancelled("the caller cancelled the call"), now)

    def push(self, message: Message, now: float) -> None:
        """Deliver a push to all matching routes. If there are none, deliver it to the procedure of the same name."""
        listeners = tuple(route.target for route in self._pushes.match(message.name))
        if not listeners:
            provider = self._registration_for(message)
            if provider is not None:
                listeners = (provider,)
        self._effects.append(Deliver(listeners, message))
        if message.seq:
            self._requests.tell(Message(kinds.REPLY, seq=message.seq), now, bound=True, forced=True)

    def reply(
        self, call: Call, body: bytes, codec: int, now: float, *, more: bool = False, fields: Fields | None = None
    ) -> None:
        """Send a reply, unless the call has finished. ``more`` means that further replies follow.

        Raises:
            Full: If ``more`` is true and the send queue is full.
            BadBody: If ``fields`` cannot be encoded.
        """
        if call.done:
            return
        flags = kinds.MORE if more else 0
        message = Message(kinds.REPLY, body=body, codec=codec, flags=flags, seq=call.message.seq, fields=fields)
        self._requests.tell(message, now, bound=True, forced=not more)
        if not more:
            self._finish(call)

    def fail(self, call: Call, error: RelayError, now: float) -> None:
        """Respond with an error, unless the call has finished."""
        if not call.done:
            self._send_error(call.message.seq, error, now)
            self._finish(call)

    def unsupported(self, message: Message, error: RelayError, now: float) -> None:
        """Reject an unsupported frame, if it expects a response."""
        if message.seq:
            self._send_error(message.seq, error, now)

    def revoke_all(self) -> None:
        """Cancel all calls, because their session has ended."""
        for call, _ in list(self._running_calls.values()):
            self._finish(call)
            self._effects.append(Revoke(call))

    def _expire(self, call: Call, now: float) -> None:
        self._effects.append(Revoke(call))
        self.fail(call, DeadlineExceeded("the provider did not answer in time"), now)

    def _send_error(self, seq: int, error: RelayError, now: float) -> None:
        self._requests.tell(error_message(seq, error), now, bound=True, forced=True)

    def _finish(self, call: Call) -> None:
        call.done = True
        _, deadline = self._running_calls.pop(call.message.seq)
        deadline.cancel()
