"""Restores the client's bound user and last will in each new session.

The bound user is the user that the session acts as after a ``bind`` request. The last will is a message that the server
publishes if the client disappears.

The will and the unsent messages must not go out under another user's name. So they wait until the new session's user
is known: until the repeated ``bind`` has been answered, and the server has reported which user its plugins assign.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Any, NamedTuple

import msgspec

from relay.client.protocol.connection import ClientConnection
from relay.client.protocol.credentials import TOKEN_REJECTIONS
from relay.client.protocol.effects import Effect, Notice, Reject, Resolve
from relay.client.protocol.requests import Requests
from relay.errors import RelayError
from relay.wire import handshake, kinds
from relay.wire.message import Message


class _BindReply(msgspec.Struct, frozen=True):
    user: str = ""


class Discard(Enum):
    """Which of the unsent messages belong to another user than the new session."""

    NOTHING = auto()
    INHERITED = auto()
    """Those from before the session began. A later one may be the call with which the application logs in."""
    EVERYTHING = auto()


class _Sender(NamedTuple):
    """A session's identity. ``login`` is from the welcome or ``bind``, and ``user`` differs if a plugin has set it."""

    realm: str
    login: str
    user: str


class _PendingUser(msgspec.Struct):
    """A new session whose user is not known yet. ``owner`` is whose the unsent messages are."""

    owner: _Sender
    has_inherited: bool
    on_user: Callable[[Discard, float], None]
    awaits_bind: bool
    awaits_plugins: bool
    is_unsure: bool = False

    def choose_discard(self, sender: _Sender) -> Discard:
        if sender.realm != self.owner.realm:
            return Discard.EVERYTHING
        if sender.user == self.owner.user:
            return Discard.NOTHING
        if sender.login != self.owner.login:
            return Discard.EVERYTHING
        # A guest that logs in with a call starts each session without a name, which is not another user's.
        is_nameless = not sender.user and not self.is_unsure
        return Discard.INHERITED if self.has_inherited and not is_nameless else Discard.NOTHING


class SessionRestorer:
    """Remembers the most recent ``bind`` and ``will`` requests that the server accepted."""

    def __init__(self, requests: Requests, effects: list[Effect], link: ClientConnection) -> None:
        self._link = link
        self._requests = requests
        self._effects = effects
        self._bind_options: handshake.BindOptions | None = None
        self._will: Message | None = None
        self._sender: _Sender | None = None
        """The identity of the latest session, or None before the first."""
        self._pending: _PendingUser | None = None

    def bind(self, options: handshake.BindOptions, waiter: Any, now: float, timeout_s: float | None = None) -> None:
        """Bind the session to another user, or unbind it."""
        earlier_requests = self._requests.list_pending(kinds.PUBLISH, kinds.PUSH)
        credentials = self._link.credentials
        credentials.offered = options.token

        def on_response(result: Message | RelayError, now: float) -> None:
            credentials.withdraw(options.token)
            if isinstance(result, Message):
                assert self._sender is not None
                if handshake.read(result, _BindReply).user != self._sender.user:
                    for request in earlier_requests:
                        request.fate = "fail"  # A new session would repeat it under the new name.
                self._set_bind_options(options)
                self._record_bind(result)
                self._effects.append(Resolve(waiter, result))
            else:
                self._effects.append(Reject(waiter, result))

        message = handshake.write(kinds.BIND, options)
        self._requests.ask(message, waiter, now, timeout_s=timeout_s, fate="again", answer=on_response)

    def replace_token(self, token: str) -> None:
        """Note that the server has accepted a new token, which supersedes that of the last ``bind``."""
        if self._bind_options is not None and self._bind_options.token:
            self._set_bind_options(handshake.BindOptions(token))

    def _set_bind_options(self, options: handshake.BindOptions) -> None:
        self._bind_options = options
        self._link.credentials.bound = options.token

    def _retry_with_offered_token(self, now: float) -> bool:
        """Replace the rejected token of a ``bind`` if the application has given a newer one, and return whether it has.

        That takes another session, because the subscriptions have been sent behind the ``bind``, and will be denied.
        """
        credentials = self._link.credentials
        if not (credentials.bound and credentials.offered):
            return False
        self.replace_token(credentials.offered)
        credentials.offered = ""
        self._link.restart_session("the token of the bound user is no longer valid", now)
        return True

    def will(self, message: Message, waiter: Any, now: float, timeout_s: float | None) -> None:
        """Set the last will, or remove it if ``message`` has no name."""

        def on_response(result: Message | RelayError, now: float) -> None:
            if isinstance(result, Message):
                self._will = message if message.name else None
                self._effects.append(Resolve(waiter, result))
            else:
                self._effects.append(Reject(waiter, result))

        self._requests.ask(message, waiter, now, timeout_s=timeout_s, fate="again", answer=on_response)

    def again(self, now: float) -> None:
        """Repeat the remembered ``bind`` and ``will`` requests in a new session."""
        if self._bind_options is not None:
            self._request(handshake.write(kinds.BIND, self._bind_options), "bind", now)
        self._restore_will(now)

    def restore(
        self, welcome: handshake.Welcome, has_unsent: bool, now: float, on_user: Callable[[Discard, float], None]
    ) -> None:
        """Restore the bound user in a new session, and then the will, unless it belongs to another user.

        ``on_user(discard, now)`` is called as soon as the session's user is known.
        """
        # A session that was lost before its user was known has not taken over the messages.
        owner = self._sender if self._pending is None else self._pending.owner
        self._sender = _Sender(welcome.realm, welcome.user, welcome.user)
        has_inherited = has_unsent or self._will is not None
        pending = self._pending = _PendingUser(
            owner or self._sender,
            has_inherited,
            on_user,
            awaits_bind=self._bind_options is not None,
            awaits_plugins=has_inherited and handshake.AWAIT_BIND_FEATURE in welcome.features,
        )

        def on_response(result: Message | RelayError, now: float) -> None:
            if isinstance(result, TOKEN_REJECTIONS) and self._retry_with_offered_token(now):
                return
            if isinstance(result, RelayError):
                self._effects.append(Notice("bind", result))
            else:
                self._record_bind(result)
            pending.awaits_bind = False
            self._finish_if_known(now)

        if self._bind_options is None:
            self._finish_if_known(now, has_waited=False)
        else:
            message = handshake.write(kinds.BIND, self._bind_options)
            self._requests.ask(message, None, now, timeout_s=float("inf"), fate="drop", forced=True, answer=on_response)

    def handle_notice(self, message: Message, now: float) -> None:
        """Handle a ``bind`` frame, in which the server reports the session's user."""
        self._apply_notice(handshake.read(message, handshake.BindNotice), now)

    def handle_resume(self, welcome: handshake.Welcome, now: float) -> None:
        """Stop waiting for a notice if the session has moved to a node that will send none."""
        if self._pending is not None and handshake.AWAIT_BIND_FEATURE not in welcome.features:
            self._apply_notice(handshake.BindNotice(welcome.user, final=True), now)

    def _apply_notice(self, notice: handshake.BindNotice, now: float) -> None:
        assert self._sender is not None
        self._sender = self._sender._replace(user=notice.user)
        pending = self._pending
        if pending is not None and (notice.final or notice.user == pending.owner.user):
            pending.awaits_plugins = False
            pending.is_unsure = notice.unsure
            self._finish_if_known(now)

    def _record_bind(self, reply: Message) -> None:
        assert self._sender is not None
        user = handshake.read(reply, _BindReply).user
        self._sender = self._sender._replace(login=user, user=user)
        if self._pending is not None and user == self._pending.owner.user:
            self._pending.awaits_plugins = False

    def _finish_if_known(self, now: float, has_waited: bool = True) -> None:
        pending = self._pending
        assert pending is not None and self._sender is not None
        if pending.awaits_bind or pending.awaits_plugins:
            return

        self._pending = None
        discard = pending.choose_discard(self._sender)
        if discard is not Discard.NOTHING:
            self._will = None
        # The old will must not overwrite a newer one that has been waiting in the queue.
        if not has_waited or not self._requests.is_pending(kinds.WILL):
            self._restore_will(now)
        pending.on_user(discard, now)

    def _restore_will(self, now: float) -> None:
        if self._will is not None:
            self._request(msgspec.structs.replace(self._will, seq=0), "will", now)

    def _request(self, message: Message, description: str, now: float) -> None:
        def on_response(result: Message | RelayError, now: float) -> None:
            if isinstance(result, RelayError):
                self._effects.append(Notice(description, result))

        self._requests.ask(message, None, now, fate="drop", forced=True, answer=on_response)
