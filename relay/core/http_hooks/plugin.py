"""The built-in plugin that holds subscriptions and publications until an HTTP hook has approved them.

Permissions are checked first, so the application never sees a request that they deny.

If a hook fails for one of the permitted names within a wider MQTT filter, the filter is refused. If another of its
names has already been accepted, the connection is closed instead.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import structs

from relay import errors
from relay.core.authorization import (
    authorize,
    subscription_request,
)
from relay.core.channel_access import ReadAction, authorize_read, needs_approval, read_needs_approval
from relay.core.channels.channels import without_storing
from relay.core.http_hooks.hook import HookClient, find_hook, payload_of, request_approval
from relay.wire import kinds, names
from relay.wire._http_hooks import DeniedByHook, ForeignHookResponse
from relay.wire._subscribe_fields import HOOK_DATA, HOOK_RESPONSE
from relay.wire.handshake import SubscribeOptions, read
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

READ_ACTIONS: Final[dict[int, ReadAction]] = {
    kinds.HISTORY: "history",
    kinds.PRESENCE: "presence",
    kinds.LAST_VALUES: "subscribe",
}
ORIGINAL_KEYS: Final = ("wamp.msgpack", "wamp.cbor")


class HttpHooksPlugin:
    """Applies the subscribe and publish hooks, and reserves the procedures of call hooks."""

    name = "http_hooks"

    def __init__(self, hooks: Sequence[HookClient]) -> None:
        self._hooks = hooks

    def _selects_route(self, kind: int, name: str) -> bool:
        """Return whether these publications, pushes or calls must stay off the fast path. See ``relay.hooks``."""
        return kind == kinds.PUBLISH and find_hook(self._hooks, "publish", name) is not None

    def before_message(self, session: Session, message: Message) -> Awaitable[Message | None] | None:
        """Ask the hook that is responsible for ``message``, if there is one."""
        if session.is_in_process and message.kind != kinds.REGISTER:
            return None
        if message.kind == kinds.PUBLISH:
            hook = find_hook(self._hooks, "publish", message.name)
            return None if hook is None else self._check_publication(hook, session, message)
        if message.kind == kinds.SUBSCRIBE:
            return self._check_subscription(session, message)
        if message.kind in READ_ACTIONS:
            return self._check_read(session, message)
        if message.kind == kinds.REGISTER and find_hook(self._hooks, "call", message.name):
            raise errors.Conflict(f"the application provides {message.name} over HTTP (http_hooks)")
        return None

    async def _check_publication(self, hook: HookClient, session: Session, message: Message) -> Message:
        authorize(session, "publish", "channel", message.name)
        rule = session.hub.channel_rule(message.name)
        message = session.hub.prepare_for_handler(message)
        response = await hook.request(session, message.name, message.body, message.codec)

        payload = payload_of(response, message.codec)
        if payload is not None:
            body, codec = payload
            message = structs.replace(message, body=body, codec=codec, fields=_without_original(message.fields))
        if isinstance(response, ForeignHookResponse) and response.publication_fields:
            message = structs.replace(message, fields={**(message.fields or {}), **response.publication_fields})
        return without_storing(rule, message) if response.skip_history else message

    async def _check_subscription(self, session: Session, message: Message) -> Message | None:
        name = message.name
        names.check_pattern(name)
        # A subscription token is already the application's approval. ``grant_for`` rejects any other token.
        if read(message, SubscribeOptions).token or not needs_approval(session, session.identity, name):
            return None

        _check_before_asking(session, "subscribe", subscription_request(name).name)
        data = message.get(HOOK_DATA, b"")
        response = await request_approval(self._hooks, session, name, session.identity, session.peer, data)
        return structs.replace(message, fields={**(message.fields or {}), HOOK_RESPONSE: response})

    async def _check_read(self, session: Session, message: Message) -> None:
        """Let a session read from a channel only if it is subscribed, or would be allowed to subscribe."""
        if message.kind == kinds.PRESENCE and message.get(kinds.USER) is not None:
            return
        channel = message.name
        action = READ_ACTIONS[message.kind]
        names.check_pattern(channel)
        if read_needs_approval(session, action, channel):
            _check_before_asking(session, action, channel)
            await request_approval(self._hooks, session, channel, session.identity, session.peer)


def _check_before_asking(session: Session, action: ReadAction, channel: str) -> None:
    """Raise ``Denied`` for a request that no approval could allow."""
    names.refuse_own(channel)
    if names.is_pattern(channel):
        raise DeniedByHook(f"{channel} includes channels that need approval (http_hooks); name each channel")
    authorize_read(session, action, channel)


def _without_original(fields: Fields | None) -> Fields | None:
    """Remove a WAMP client's original payload, from which subscribers could read what the hook has replaced."""
    if fields is None:
        return None
    remaining = {number: value for number, value in fields.items() if number != kinds.ORIGINAL}
    if kinds.METADATA in remaining:
        metadata = remaining[kinds.METADATA]
        remaining[kinds.METADATA] = {key: value for key, value in metadata.items() if key not in ORIGINAL_KEYS}
    return remaining
