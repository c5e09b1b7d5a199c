"""The top-level state machine of the client protocol. It does no I/O.

    driver ── link.connected/received/lost, timer, requests.ask, subscriptions.join … ──▶ core
    driver ◀── take(): effects, in order ───────────────────────────────────────────────── core

    ClientCore ── ClientConnection   connecting, handshake, heartbeats, resume, close
               ├─ SendQueue          outgoing frames and flow control
               ├─ Requests           pending requests
               ├─ InterestRegistry   subscriptions and registrations
               ├─ Positions          positions in channels with history
               ├─ IncomingCalls      calls and pushes to this client
               └─ Consumers          queue consumers

The driver (``relay.client.driver``) connects this state machine to an event loop. It calls the components above, which
record the actions that they need as *effects*. After each call has returned and the state is consistent, the driver
collects the effects with ``take`` and performs them. The core never calls the driver. Time is passed in as ``now``, in
seconds on any monotonic clock, and random numbers come from a callable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from relay.client.options import ClientOptions, Identity
from relay.client.protocol.connection import ClientConnection
from relay.client.protocol.consumers import Consumers
from relay.client.protocol.deadlines import Deadline, Deadlines
from relay.client.protocol.effects import Deliver, Effect, Notice, Reject, Resolve
from relay.client.protocol.incoming_calls import IncomingCalls
from relay.client.protocol.positions import Positions
from relay.client.protocol.reconnect import Address, ReconnectPolicy
from relay.client.protocol.requests import Requests, error_of
from relay.client.protocol.send_queue import QUEUE_FULL, SendQueue
from relay.client.protocol.session_restore import Discard, SessionRestorer
from relay.client.protocol.subscriptions import registrations, subscriptions
from relay.errors import BadBody, Full, RelayError, RemoteProtocolError, Unauthenticated, Unsupported
from relay.util.cycles import weak_callback, weak_proxy
from relay.wire import handshake, kinds
from relay.wire.message import Message

_REFRESH_RETRY_S = 1.0


class ClientCore:
    """The protocol state of one client.

    ``draw`` returns a random number in [0, 1). ``instance`` is sent as ``Hello.instance``.
    """

    def __init__(
        self,
        addresses: Iterable[Address],
        identity: Identity,
        options: ClientOptions,
        draw: Callable[[], float],
        instance: str = "",
    ) -> None:
        self.options = options
        self._effects: list[Effect] = []
        self.deadlines = Deadlines()
        core = weak_proxy(self)  # The components must not keep a closed client alive.
        self.outbound = SendQueue(options, self._effects, lambda *refused: core.requests.refuse(*refused))
        self.link = ClientConnection(
            ReconnectPolicy(addresses, options, draw), identity, options, self.outbound, self._effects, self, instance
        )
        self.requests = Requests(self.outbound, self.deadlines, options, self._effects)
        self.subscriptions = subscriptions(
            self.requests, self.deadlines, options, self._effects, lambda: core.positions
        )
        self.registrations = registrations(self.requests, self.deadlines, options, self._effects)
        self.calls = IncomingCalls(self.requests, self.registrations, self.deadlines, options, self._effects)
        self.consumers = Consumers(self.requests, self.deadlines, options, self._effects)
        self.positions = Positions(self.requests, self.subscriptions, self.deadlines, options, self._effects)

        self.closing = False
        self.closing_frames: Callable[[], list[Message]] = list
        """Returns the frames that precede the goodbye of an orderly close."""
        self._refresh_due = False
        self._refresh_retry: Deadline | None = None
        self._restorer = SessionRestorer(self.requests, self._effects, weak_proxy(self.link))
        self.bind = self._restorer.bind
        self.will = self._restorer.will
        self._space_waiters: dict[Any, Deadline] = {}

        self._frame_handlers: dict[int, Callable[[Message, float], None]] = {
            kinds.EVENT: self.positions.event,
            kinds.JOINED: self._handle_presence,
            kinds.LEFT: self._handle_presence,
            kinds.UPDATED: self._handle_presence,
            kinds.OCCUPIED: self._handle_presence,
            kinds.VACATED: self._handle_presence,
            kinds.REPLY: self._handle_reply,
            kinds.ERROR: self._handle_error,
            kinds.PULL: self.calls.pull,
            kinds.PUSH: self._handle_push,
            kinds.CANCEL: self.calls.cancel,
            kinds.UNSUBSCRIBE: self._handle_unsubscribe,
            kinds.UNREGISTER: lambda message, now: self.registrations.over(message.name, error_of(message), now),
            kinds.UNCONSUME: lambda message, now: self.consumers.over(message.name, error_of(message)),
            kinds.BIND: self._restorer.handle_notice,
            kinds.REFRESH: self._handle_refresh_request,
        }

    # --- called by the driver ---------------------------------------------------------------------------------------

    def take(self, now: float) -> list[Effect]:
        """Return and clear the pending effects. Call this after every call into the core or its components."""
        if self.outbound.held:
            self.outbound.release_held(now)
        if self.outbound.blocked:
            self.link.probe()

        if self._space_waiters and (self.outbound.has_room or self.requests.closed is not None):
            for waiter, deadline in self._space_waiters.items():
                deadline.cancel()
                self._effects.append(Resolve(waiter, None))
            self._space_waiters = {}

        if self.closing and self.link.state != "closed":
            if not self.outbound.idle:
                self.link.probe()
            elif not len(self.requests) and not len(self.calls) and not self.consumers.busy:
                self._close_now(now)

        pending_effects = self._effects.copy()
        self._effects.clear()
        return pending_effects

    def next_timer(self) -> float:
        """Return when ``timer`` should next be called, or infinity."""
        return min(self.link.next_wake(), self.deadlines.next())

    def timer(self, now: float) -> None:
        """Handle all expired timeouts."""
        self.link.wake(now)
        self.deadlines.run(now)

    # --- called for the application ---------------------------------------------------------------------------------

    def refresh(self, token: str, waiter: Any, now: float) -> None:
        """Send the server a new token."""
        credentials = self.link.credentials
        if waiter is not None:
            credentials.offered = token

        def on_response(result: Message | RelayError, now: float) -> None:
            # A request can time out during an outage, after which the client may need its token all the more.
            if isinstance(result, Message) or not result.temporary:
                credentials.withdraw(token)
            if isinstance(result, Message):
                credentials.accepted(_token_expiry(result, now), token)
                self._restorer.replace_token(token)
                if waiter is not None:
                    self._effects.append(Resolve(waiter, result))
            elif waiter is None:
                self._effects.append(Notice("refresh", result))
            else:
                self._effects.append(Reject(waiter, result))

        message = handshake.write(kinds.REFRESH, handshake.RefreshOptions(token))
        self.requests.ask(message, waiter, now, fate="again", answer=on_response, forced=waiter is None)

    def token(self, token: str, now: float) -> None:
        """Accept the token that a ``WantToken`` effect requested."""
        self.link.token(token, now)
        if self._refresh_due and self.link.state != "closed":
            self._refresh_due = False
            self.refresh(token, None, now)

    def token_failed(self, error: RelayError, now: float) -> None:
        """Handle a failed token callback. ``Unauthenticated`` and ``Denied`` close the client; others are retried."""
        self._effects.append(Notice("token", error))
        self.link.token_failed(error, now)
        if self._refresh_due and self._refresh_retry is None and self.link.state != "closed":
            self._refresh_retry = self.deadlines.add(now + _REFRESH_RETRY_S, self._retry_refresh)

    def _retry_refresh(self, now: float) -> None:
        self._refresh_retry = None
        if self._refresh_due and self.link.state != "closed":
            self.link.credentials.want()

    def room(self, waiter: Any, now: float) -> None:
        """Resolve ``waiter`` when the send queue is less than half full, or reject it with ``Full`` on a timeout."""

        def expire(now: float) -> None:
            del self._space_waiters[waiter]
            self._effects.append(Reject(waiter, Full(QUEUE_FULL)))

        if self.outbound.has_room:
            self._effects.append(Resolve(waiter, None))
        else:
            self._space_waiters[waiter] = self.deadlines.add(now + self.options.request_timeout_s, expire)

    def close(self, now: float) -> None:
        """Close gracefully, or immediately if already closing.

        The client stops accepting calls. It then waits up to ``close_timeout_s`` for pending requests, running handlers
        and acknowledgements.
        """
        if self.link.state == "closed":
            return
        if self.closing or self.link.state == "idle":
            self._close_now(now)
            return

        self.closing = True
        self.requests.end()
        self.registrations.release_all(now)
        self.consumers.release_all(now)
        self.deadlines.add(now + self.options.close_timeout_s, self._close_now)

    def _close_now(self, now: float) -> None:
        if self.link.state == "ready":
            for message in self.closing_frames():
                self.requests.tell(message, now, bound=True, forced=True)
        self.link.finish()

    # --- ConnectionDelegate -----------------------------------------------------------------------------------------

    def fresh(self, welcome: handshake.Welcome, now: float) -> None:
        """Restore the client's state in a new session.

        This covers the user set with ``bind``, the last will, subscriptions, registrations, consumers and pending
        requests.
        """
        self._refresh_due = False
        self.calls.revoke_all()
        self.consumers.welcomed()
        self.positions.fresh(welcome.session, now)
        to_resend = self.requests.renewed(now)
        self.outbound.wait_for_user()
        has_unsent = bool(to_resend) or self.outbound.has_suspended_frames
        self._restorer.restore(welcome, has_unsent, now, weak_callback(self._handle_user))
        self.subscriptions.renewed(now)
        if not self.closing:
            self.registrations.renewed(now)
            self.consumers.renewed(now)
        self.requests.again(to_resend, now)

    def resumed(self, welcome: handshake.Welcome, now: float) -> None:
        """Handle a resumed session, which may be on another node now."""
        self._restorer.handle_resume(welcome, now)

    def _handle_user(self, discard: Discard, now: float) -> None:
        """Send the messages that were queued for a new session, or discard them if it belongs to another user."""
        if discard is not Discard.NOTHING:
            reason = "the client has reconnected as another user, so the previous user's messages were discarded"
            self._effects.append(Notice("user", Unauthenticated(reason)))
            self.requests.discard_unsent(reason, now, only_inherited=discard is Discard.INHERITED)
            for waiter, deadline in self._space_waiters.items():
                deadline.cancel()
                self._effects.append(Reject(waiter, Unauthenticated(reason)))
            self._space_waiters = {}
        self.outbound.confirm_user(now)

    def frame(self, message: Message, now: float) -> None:
        """Dispatch a session frame from the server."""
        refusal = None if message.fields is None else message.fields.get(kinds.REFUSE)
        handler = self._frame_handlers.get(message.kind)
        if handler is None or refusal is not None:
            error = Unsupported(refusal or f"{message.describe()} is not known here")
            self.calls.unsupported(message, error, now)
        else:
            handler(message, now)

    def left_out(self, now: float) -> None:
        """Check for missed events, because the server has dropped frames."""
        self.positions.left_out(now)

    def ended(self, error: RelayError | None) -> None:
        """End all pending operations because the client has closed."""
        self.calls.close(error)
        self.requests.close(error)
        self.subscriptions.close(error)
        self.registrations.close(error)
        self.consumers.close(error)
        self.deadlines.cancel_all()
        self._frame_handlers.clear()

    # --- frames ---------------------------------------------------------------------------------------------------

    def _handle_push(self, message: Message, now: float) -> None:
        if message.fields is not None and kinds.QUEUE in message.fields:
            self.consumers.push(message, now)
        else:
            self.calls.push(message, now)

    def _handle_presence(self, message: Message, now: float) -> None:
        listeners = self.subscriptions.chosen(message.name, lambda options: options.presence)
        self._effects.append(Deliver(tuple(listeners), message))

    def _handle_unsubscribe(self, message: Message, now: float) -> None:
        self.subscriptions.over(message.name, error_of(message))
        if self.subscriptions.awaits_token(message.name):
            self.positions.interrupt(message.name)

    def _handle_reply(self, message: Message, now: float) -> None:
        if message.fields is not None and kinds.OFFSET in message.fields:
            self.positions.published(self.requests.asked(message.seq), message)
        self.requests.replied(message, now)

    def _handle_error(self, message: Message, now: float) -> None:
        if message.seq:
            self.requests.replied(message, now)
        else:
            self.requests.noticed(message)

    def _handle_refresh_request(self, message: Message, now: float) -> None:
        if message.seq:
            self.requests.tell(Message(kinds.REPLY, seq=message.seq), now, bound=True, forced=True)
        self._refresh_due = True
        self.link.credentials.want()


class _RefreshReply(msgspec.Struct, frozen=True):
    expires_in_ms: int | None = None


def _token_expiry(reply: Message, now: float) -> float | None:
    """Return the token's expiry time from a refresh reply, on the same clock as ``now``."""
    try:
        expires_in_ms = handshake.read(reply, _RefreshReply).expires_in_ms
    except BadBody as error:
        raise RemoteProtocolError(str(error)) from None
    return None if expires_in_ms is None else now + expires_in_ms / 1000
