"""Restores a conversation on the node after either client has lost its session.

Both clients call ``$direct.rejoin`` until one of the calls reaches the other client. They recognize each other by the
call ID, the user, and a key that consists of the IDs of the two sessions that started the conversation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from relay import errors
from relay.client.direct.timers import Timers
from relay.client.driver import Driver
from relay.client.events import compose
from relay.util.cycles import weak_callback
from relay.wire import handshake, kinds
from relay.wire.message import Message
from relay.wire.signaling import _REJOIN, CallInvite

_CALLER_DELAY_S: Final = 0.1
_CALLEE_DELAY_S: Final = 0.3
"""The delay before the first request. It is longer than the caller's, so that one request is usually enough."""
_DELAY_S_MAX: Final = 4.0


class _Rejoiner:
    """Sends and checks the rejoin requests of one conversation.

    Args:
        invite: Describes the other client.
        on_rejoined: Called with the new description of the other client.
        on_refused: Called if the conversation cannot be restored, with None if the other client has closed it.

    Attributes:
        last_error: Why the latest request failed.
        is_denied: Whether the node has denied a request since ``start``.
    """

    def __init__(
        self,
        driver: Driver,
        invite: CallInvite,
        is_caller: bool,
        on_rejoined: Callable[[CallInvite], None],
        on_refused: Callable[[errors.RelayError | None], None],
    ) -> None:
        welcome = driver.core.link.welcome
        assert welcome is not None
        self.key = f"{welcome.session} {invite.session}" if is_caller else f"{invite.session} {welcome.session}"
        self.last_error: errors.RelayError | None = None
        self.is_denied = False
        self._driver = driver
        self._invite = invite
        self._is_caller = is_caller
        self._on_rejoined = on_rejoined
        self._on_refused = on_refused
        self._timers = Timers(driver.runtime)
        self._delay_s = 0.0
        self._is_closed = False
        self._is_running = False
        self._is_request_pending = False

    def start(self) -> None:
        """Send requests, with exponential backoff, until one is answered or ``stop`` is called."""
        self._is_running = True
        self.last_error = None
        self.is_denied = False
        self._delay_s = _CALLER_DELAY_S if self._is_caller else _CALLEE_DELAY_S
        self._timers.after("request", self._delay_s, self._send_request)

    def stop(self) -> None:
        """Stop sending requests."""
        self._is_running = False
        self._timers.stop()
        self._timers = Timers(self._driver.runtime)

    def close(self) -> None:
        """Stop for good, because the conversation has ended."""
        self.stop()
        self._is_closed = True
        self._release_conversation()

    def _release_conversation(self) -> None:
        # A pending request may still restore the call on the node, which the conversation must then end again.
        if self._is_closed and not self._is_request_pending:
            self._on_rejoined = weak_callback(self._on_rejoined)
            self._on_refused = weak_callback(self._on_refused)

    def accept(self, peer: CallInvite) -> None:
        """Accept the other client's request. Raises ``Conflict`` if that client now has another user."""
        if peer.user != self._invite.user:
            raise errors.Conflict("a client has reconnected as another user, so the conversation cannot continue")
        self.stop()
        self._on_rejoined(peer)

    def succeed(self, reply: Message) -> None:
        """Handle the reply to a request, as its waiter."""
        self._is_request_pending = False
        try:
            self.accept(handshake.read(reply, CallInvite))
        except errors.RelayError as error:
            self._on_refused(error)
        self._release_conversation()

    def fail(self, error: errors.RelayError) -> None:
        """Handle the failure of a request, as its waiter."""
        self._is_request_pending = False
        if not self._is_running:
            self._release_conversation()
            return

        # An external authorizer may allow calls in one direction only, so a callee that is denied waits for the caller.
        if isinstance(error, errors.Denied):
            self.is_denied = True
        if isinstance(error, errors.Gone):
            self._on_refused(None)
        elif isinstance(error, errors.Conflict) or (self.is_denied and self._is_caller):
            self._on_refused(error)
        else:
            self.last_error = error
            self._delay_s = min(2 * self._delay_s, _DELAY_S_MAX)
            self._timers.after("request", self._delay_s, self._send_request)

    def _send_request(self) -> None:
        if self._is_request_pending:
            return
        invite = self._invite
        target = {"user": invite.user, "device": invite.device} if invite.user else {"session": invite.session}
        request = compose(kinds.PULL, _REJOIN, {"call": invite.call, "key": self.key, **target}, {})

        self._is_request_pending = True
        try:
            self._driver.run(lambda now: self._driver.core.requests.ask(request, self, now))
        except errors.RelayError as error:
            self.fail(error)
