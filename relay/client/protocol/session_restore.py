"""Restores the client's bound user and last will in each new session.

The bound user is the user that the session acts as after a ``bind`` request. The last will is a message that the server
publishes if the client disappears.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from relay.client.protocol.effects import Effect, Notice, Reject, Resolve
from relay.client.protocol.requests import Requests
from relay.errors import RelayError
from relay.wire import handshake, kinds
from relay.wire.message import Message


class _BindReply(msgspec.Struct, frozen=True):
    user: str = ""


class SessionRestorer:
    """Remembers the most recent ``bind`` and ``will`` requests that the server accepted."""

    def __init__(self, requests: Requests, effects: list[Effect]) -> None:
        self._requests = requests
        self._effects = effects
        self._bind_options: handshake.BindOptions | None = None
        self._will: Message | None = None
        self._user: tuple[str, str] | None = None
        """The realm and user for which the application is sending, or None before the first session."""
        self._realm = ""

    def bind(self, options: handshake.BindOptions, waiter: Any, now: float) -> None:
        """Bind the session to another user, or unbind it."""

        def on_response(result: Message | RelayError, now: float) -> None:
            if isinstance(result, Message):
                self._bind_options = options
                self._user = (self._realm, handshake.read(result, _BindReply).user)
                self._effects.append(Resolve(waiter, result))
            else:
                self._effects.append(Reject(waiter, result))

        self._requests.ask(handshake.write(kinds.BIND, options), waiter, now, fate="again", answer=on_response)

    def replace_token(self, token: str) -> None:
        """Note that the server has accepted a new token, which supersedes that of the last ``bind``."""
        if self._bind_options is not None and self._bind_options.token:
            self._bind_options = handshake.BindOptions(token)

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

    def restore(self, welcome: handshake.Welcome, now: float, on_user: Callable[[bool, float], None]) -> None:
        """Restore the bound user in a new session, and then the will, unless it belongs to another user.

        ``on_user(has_changed, now)`` is called as soon as the session's user is known.
        """
        self._realm = welcome.realm

        def set_user(user: str, now: float) -> None:
            has_changed = self._user not in (None, (welcome.realm, user))
            self._user = (welcome.realm, user)
            if has_changed:
                self._will = None
            # The old will must not overwrite a newer one that has been waiting for the bind.
            if self._bind_options is None or not self._requests.is_pending(kinds.WILL):
                self._restore_will(now)
            on_user(has_changed, now)

        def on_response(result: Message | RelayError, now: float) -> None:
            if isinstance(result, RelayError):
                self._effects.append(Notice("bind", result))
                set_user(welcome.user, now)
            else:
                set_user(handshake.read(result, _BindReply).user, now)

        if self._bind_options is None:
            set_user(welcome.user, now)
        else:
            message = handshake.write(kinds.BIND, self._bind_options)
            self._requests.ask(message, None, now, timeout_s=float("inf"), fate="drop", forced=True, answer=on_response)

    def _restore_will(self, now: float) -> None:
        if self._will is not None:
            self._request(msgspec.structs.replace(self._will, seq=0), "will", now)

    def _request(self, message: Message, description: str, now: float) -> None:
        def on_response(result: Message | RelayError, now: float) -> None:
            if isinstance(result, RelayError):
                self._effects.append(Notice(description, result))

        self._requests.ask(message, None, now, fate="drop", forced=True, answer=on_response)
