"""The built-in plugin that holds subscriptions and publications until an HTTP hook has approved them.

Permissions are checked first, so the application never sees a request that they deny.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import structs

from relay import errors
from relay.core.authorization import (
    authorize,
    authorize_history,
    is_granted_by_login,
    is_user_channel,
    subscription_request,
)
from relay.core.channels.channels import without_storing
from relay.core.http_hooks.hook import HookClient, detect_codec, find_hook, payload_of
from relay.wire import kinds, names
from relay.wire._http_hooks import DeniedByHook
from relay.wire._subscribe_fields import HOOK_DATA, HOOK_RESPONSE
from relay.wire.handshake import SubscribeOptions, read
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

READ_KINDS: Final = (kinds.HISTORY, kinds.PRESENCE, kinds.LAST_VALUES)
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
        if message.kind == kinds.PUBLISH:
            hook = find_hook(self._hooks, "publish", message.name)
            return None if hook is None else self._check_publication(hook, session, message)
        if message.kind == kinds.SUBSCRIBE:
            return self._check_subscription(session, message)
        if message.kind in READ_KINDS:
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
        return without_storing(rule, message) if response.skip_history else message

    async def _check_subscription(self, session: Session, message: Message) -> Message | None:
        _, target_kind, channel = subscription_request(message.name)
        # A subscription token is already the application's approval. ``grant_for`` rejects any other token.
        if target_kind != "channel" or read(message, SubscribeOptions).token:
            return None
        hook = self._find_subscribe_hook(session, channel)
        if hook is None:
            return None

        authorize(session, "subscribe", "channel", channel)
        data = message.get(HOOK_DATA, b"")
        response = await hook.request(session, channel, data, detect_codec(data))
        if response.expires_in_s is not None and message.name.startswith(names.GROUP_PREFIX):
            raise errors.Unsupported(f"access to {channel} expires, so subscribe to it without a group")
        if response.info is not None:
            response = structs.replace(response, info=hook.format.member_info(session.identity.info, response.info))
        return structs.replace(message, fields={**(message.fields or {}), HOOK_RESPONSE: response})

    async def _check_read(self, session: Session, message: Message) -> None:
        """Let a session read from a channel only if it is subscribed, or would be allowed to subscribe."""
        channel = message.name
        is_user_status = message.kind == kinds.PRESENCE and message.get(kinds.USER) is not None
        if is_user_status or channel in session.subscriptions:
            return
        hook = self._find_subscribe_hook(session, channel)
        if hook is None:
            return

        if message.kind == kinds.LAST_VALUES:
            authorize(session, "subscribe", "channel", channel)
        elif not hook.settings.check_reads:
            return
        elif message.kind == kinds.HISTORY:
            authorize_history(session, channel)
        else:
            authorize(session, "presence", "channel", channel)
        await hook.request(session, channel)

    def _find_subscribe_hook(self, session: Session, channel: str) -> HookClient | None:
        """Return the hook that decides about ``channel``. Raises ``Denied`` for a pattern that would bypass it."""
        names.check_pattern(channel)
        hook = find_hook(self._hooks, "subscribe", channel)
        if hook is None or channel.startswith("$"):
            return None
        if names.is_pattern(channel):
            raise DeniedByHook(f"{channel} includes channels that need approval (http_hooks); name each channel")
        if is_granted_by_login(session, channel) or is_user_channel(session.identity.permissions, channel):
            return None
        return hook


def _without_original(fields: Fields | None) -> Fields | None:
    """Remove a WAMP client's original payload, from which subscribers could read what the hook has replaced."""
    if fields is None:
        return None
    remaining = {number: value for number, value in fields.items() if number != kinds.ORIGINAL}
    if kinds.METADATA in remaining:
        metadata = remaining[kinds.METADATA]
        remaining[kinds.METADATA] = {key: value for key, value in metadata.items() if key not in ORIGINAL_KEYS}
    return remaining
