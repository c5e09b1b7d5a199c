"""Handles the ``kv.*`` operations for application configuration.

A document is read and written through the ``$config`` procedures, which parse it and know about mirrored sources.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote

import attrs
import msgspec

from relay.admin.handlers.keys import OpenKeys, end_of_prefix, key_after, read_state
from relay.admin.schema import keys as schema
from relay.admin.schema.base import PAGE_DEFAULT
from relay.config.auth import Permit
from relay.core.authorization import require
from relay.core.permissions import Permissions
from relay.core.sessions.internal_session import SEQ
from relay.keys.kv.internal_keys import CONFIG_PREFIX
from relay.wire import kinds
from relay.wire.bodies import decode_body
from relay.wire.key_groups import DEFAULT_GROUP
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.admin.dispatcher import AdminDispatcher, Caller
    from relay.admin.handlers.router_requests import RouterRequester
    from relay.core.router import Router
    from relay.keys.kv.state import KeyValueState


CONFIG_PERMISSIONS: Final = Permissions(
    Permit(call=("$config.get", "$config.put", "$config.delete"), subscribe=("config.**",), publish=("config.**",))
)


class DocumentOperations:
    """Handles the operations that list, show and save documents.

    Args:
        is_read_only: Given the keys, a realm and a name, returns whether that document comes from a read-only source.
    """

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        router: Router,
        requester: RouterRequester,
        open_keys: OpenKeys,
        is_read_only: Callable[[KeyValueState, str, str], bool],
    ) -> None:
        self._is_read_only = is_read_only
        self._router = router
        self._requester = requester
        self._open_keys = open_keys
        dispatcher.register(schema.LIST_DOCUMENTS, self._list)
        dispatcher.register(schema.SHOW_DOCUMENT, self._show)
        dispatcher.register(schema.SAVE_DOCUMENT, self._save)

    async def _list(self, request: schema.ListDocuments, caller: Caller) -> schema.DocumentPage:
        caller.require_node_wide()
        require(caller.name_permissions, "subscribe", "channel", "config.**")
        state, is_stale = await read_state(self._open_keys(DEFAULT_GROUP))

        base = f"{CONFIG_PREFIX}{quote(caller.realm, safe='')}/"
        matching = state.keys.with_prefix(base + request.prefix, base + key_after(request.after))
        pairs = list(islice(matching, request.limit + 1))
        rows = tuple(
            schema.DocumentListed(name=pair.key.removeprefix(base), revision=pair.mod_revision, version=pair.version)
            for pair in pairs[: request.limit]
        )
        realms = tuple(islice(_realms_in(state), PAGE_DEFAULT)) if caller.reach == "all" else (caller.realm,)
        next_cursor = rows[-1].name if len(pairs) > len(rows) else ""
        return schema.DocumentPage(documents=rows, next=next_cursor, realms=realms, stale=is_stale)

    async def _show(self, request: schema.ShowDocument, caller: Caller) -> schema.DocumentShown:
        caller.require_node_wide()
        require(caller.name_permissions, "subscribe", "channel", f"config.{request.name}")
        shown = await self._call("$config.get", {"name": request.name}, caller, schema.DocumentShown)
        state = self._open_keys(DEFAULT_GROUP).state
        return msgspec.structs.replace(shown, read_only=self._is_read_only(state, caller.realm, request.name))

    async def _save(self, request: schema.SaveDocument, caller: Caller) -> schema.DocumentSaved:
        caller.require_node_wide()
        require(caller.name_permissions, "publish", "channel", f"config.{request.name}")
        arguments = {"name": request.name, "text": request.text, "format": request.format, "revision": request.revision}
        return await self._call("$config.put", arguments, caller, schema.DocumentSaved)

    async def _call[T](self, procedure: str, arguments: object, caller: Caller, reply_type: type[T]) -> T:
        message = Message(kinds.PULL, procedure, msgspec.json.encode(arguments), kinds.JSON, seq=SEQ)
        editor = attrs.evolve(caller, name_permissions=CONFIG_PERMISSIONS)
        reply = self._requester.request(editor, self._router.procedures.route_call, message)
        if not isinstance(reply, Message):
            reply = await reply
        decoded: T = decode_body(reply.body, reply.codec, reply_type)
        return decoded


def _realms_in(state: KeyValueState) -> Iterator[str]:
    """Yield the realms that have documents, without examining the documents."""
    start = ""
    while pair := next(state.keys.with_prefix(CONFIG_PREFIX, start), None):
        quoted_realm = pair.key.removeprefix(CONFIG_PREFIX).partition("/")[0]
        if not quoted_realm.startswith("!"):  # Those keys hold the records of mirrored sources.
            yield unquote(quoted_realm)
        start = end_of_prefix(f"{CONFIG_PREFIX}{quoted_realm}/")
