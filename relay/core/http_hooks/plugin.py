"""The built-in plugin that holds subscriptions and publications until an HTTP hook has approved them.

Permissions are checked first, so the application never sees a request that they deny.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING

from msgspec import structs

from relay import errors
from relay.core.authorization import authorize
from relay.core.channels.channels import without_storing
from relay.core.http_hooks.hook import HookClient, find_hook, payload_of
from relay.wire import kinds
from relay.wire._http_hooks import ForeignHookResponse
from relay.wire._originals import without_original
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.read_approvals import ReadApprovals
    from relay.core.sessions.session import Session


class HttpHooksPlugin:
    """Applies the subscribe and publish hooks, and reserves the procedures of call hooks."""

    name = "http_hooks"

    def __init__(self, hooks: Sequence[HookClient], approvals: ReadApprovals) -> None:
        self._hooks = hooks
        self._approvals = approvals

    def _selects_route(self, kind: int, name: str) -> bool:
        """Return whether a hook may want to see these publications, pushes or calls. See ``relay.hooks``."""
        return kind == kinds.PUBLISH and find_hook(self._hooks, "publish", name) is not None

    def before_message(self, session: Session, message: Message) -> Awaitable[Message | None] | None:
        """Ask the hook that is responsible for ``message``, if there is one."""
        if session.is_in_process and message.kind != kinds.REGISTER:
            return None
        if message.kind == kinds.PUBLISH:
            hook = find_hook(self._hooks, "publish", message.name)
            return None if hook is None else self._check_publication(hook, session, message)
        if message.kind == kinds.REGISTER and find_hook(self._hooks, "call", message.name):
            raise errors.Conflict(f"the application provides {message.name} over HTTP (http_hooks)")
        return self._approvals.before_message(session, message)

    async def _check_publication(self, hook: HookClient, session: Session, message: Message) -> Message:
        authorize(session, "publish", "channel", message.name)
        rule = session.hub.channel_rule(message.name)
        message = session.hub.prepare_for_handler(message)
        response = await hook.request(session, message.name, message.body, message.codec)

        payload = payload_of(response, message.codec)
        if payload is not None:
            body, codec = payload
            message = structs.replace(message, body=body, codec=codec, fields=without_original(message.fields))
        if isinstance(response, ForeignHookResponse) and response.publication_fields:
            message = structs.replace(message, fields={**(message.fields or {}), **response.publication_fields})
        return without_storing(rule, message) if response.skip_history else message
