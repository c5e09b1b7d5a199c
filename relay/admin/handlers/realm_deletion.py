"""The operation ``realm.delete``.

    the process that was asked:  pause queues ─▶ revoke tokens ─▶ end sessions and rooms ─▶ delete what is shared
    then every process:          delete the queues, histories and last-seen times that it holds

The clients go before the data, so that neither they nor their wills write behind the deletion. Their jobs then return
to the queues, which are paused because a worker can sign a new token at once. Every step is an ordinary change, which
the stores replicate as usual and which is safe to repeat. An interrupted deletion therefore needs no record.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import TYPE_CHECKING, Any, Final

import attrs
import msgspec
from twisted.internet.defer import DeferredList
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from relay import errors
from relay.admin.dispatcher import EVERY_NAME
from relay.admin.handlers._retained import RetainedValues, clear_last_value
from relay.admin.handlers.documents import CONFIG_PERMISSIONS
from relay.admin.handlers.queues import run_queue_command
from relay.admin.handlers.stored_channels import StoredChannels
from relay.admin.schema import keys, queues, rooms, sessions
from relay.admin.schema.base import Missing
from relay.admin.schema.realms import DELETE_REALM, LIST_REALMS, DeleteRealm, ListRealms, RealmDeleted
from relay.core.authorization import allows_everything
from relay.core.sessions.internal_session import SEQ
from relay.util.coroutines import defer_outcome, start_coroutine
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.admin.dispatcher import AdminDispatcher, Caller
    from relay.admin.handlers.router_requests import RouterRequester
    from relay.core.channels.memberships import Memberships
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.interfaces.storage import IHistoryCatalog

CONCURRENT_MAX: Final = 32
"""How many deletions run at once. They share the store's commits, but other realms' writes have to wait for them."""
NAMES_PER_PAGE: Final = 1000
QUEUE_COMMANDS: Final = ("purge", "remove", "purge_results", "resume")


class RealmDeletion:
    """Handles ``realm.delete``. ``catalogs`` returns the history stores of this process."""

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        hub: Hub,
        router: Router,
        memberships: Memberships,
        requester: RouterRequester,
        catalogs: Callable[[], Iterable[IHistoryCatalog]],
    ) -> None:
        self._dispatcher = dispatcher
        self._hub = hub
        self._router = router
        self._memberships = memberships
        self._requester = requester
        self._stored = StoredChannels(hub.clock, catalogs)
        self._values = RetainedValues(hub, router.last_values)
        dispatcher.register_coordinator(DELETE_REALM, self._coordinate)
        dispatcher.register(DELETE_REALM, self._delete_local_data)

    async def _coordinate(
        self, request: DeleteRealm, caller: Caller, run_everywhere: Callable[[], Coroutine[Any, Any, RealmDeleted]]
    ) -> RealmDeleted:
        if request.confirm != caller.realm:
            raise errors.BadBody(
                f"the request is for the realm {caller.realm}; name the same realm in realm and confirm"
            )
        if not allows_everything(caller.name_permissions, "manage"):
            raise errors.Denied("realm.delete needs a credential that may manage all names")

        caller = attrs.evolve(caller, name_permissions=EVERY_NAME)  # The steps also publish, and list rooms.
        execute = partial(self._dispatcher.execute, caller=caller)
        listed = await execute(LIST_REALMS, ListRealms())
        await self._pause_queues(caller)
        revoked = await execute(sessions.REVOKE_TOKEN, sessions.RevokeToken(everybody=True))
        ended = await execute(sessions.END_SESSIONS, sessions.EndSessions(everybody=True, text="the realm was deleted"))
        missing = [*revoked.missing, *ended.missing, *await self._close_rooms(caller)]

        await self._for_each(self._memberships.in_realm(caller.realm), partial(self._end_membership, caller))
        await self._delete_documents(caller)
        await self._delete_last_values(caller)
        reply = await run_everywhere()

        # A node that has missed an earlier step may still have sessions, even if it has answered now.
        by_node = {entry.node: entry for entry in (*missing, *reply.missing)}
        return msgspec.structs.replace(reply, missing=tuple(by_node.values()), was_empty=not listed.realms)

    async def _pause_queues(self, caller: Caller) -> None:
        async def pause(row: queues.QueueShown) -> None:
            await run_queue_command(self._requester, self._router.queues, caller, row.queue, {"op": "pause"})

        after = ""
        while True:
            request = queues.ListQueues(after=after, limit=NAMES_PER_PAGE)
            page = await self._dispatcher.execute(queues.LIST_QUEUES, request, caller)
            await self._for_each([row for row in page.queues if row.waiting], pause)
            after = page.next
            if not after:
                return

    async def _close_rooms(self, caller: Caller) -> list[Missing]:
        missing: list[Missing] = []
        after = ""
        while True:
            page = await self._dispatcher.execute(rooms.LIST_ROOMS, rooms.ListRoomsRequest(after=after), caller)
            missing += page.missing
            for summary in page.rooms:
                with suppress(errors.NotFound):  # It has closed with its last player.
                    await self._dispatcher.execute(rooms.CLOSE_ROOM, rooms.CloseRoomRequest(room=summary.room), caller)
            after = page.next
            if not after:
                return missing

    async def _end_membership(self, caller: Caller, membership: tuple[str, str]) -> None:
        await self._memberships.change(caller.realm, *membership, None)

    async def _delete_documents(self, caller: Caller) -> None:
        # A tenant's own key may not browse documents, but these requests show it nothing.
        editor = attrs.evolve(caller, reach="all", name_permissions=CONFIG_PERMISSIONS)
        execute = partial(self._dispatcher.execute, caller=editor)
        after = ""
        while True:
            try:
                page = await execute(keys.LIST_DOCUMENTS, keys.ListDocuments(after=after))
            except errors.Unsupported:
                return  # These nodes have no key-value store.
            if page.stale:
                raise errors.Unavailable("the realm's documents cannot be listed at the moment; try again")
            for document in page.documents:
                shown = await execute(keys.SHOW_DOCUMENT, keys.ShowDocument(name=document.name))
                if not shown.read_only:
                    body = msgspec.json.encode({"name": document.name})
                    message = Message(kinds.PULL, "$config.delete", body, kinds.JSON, seq=SEQ)
                    reply = self._requester.request(editor, self._router.procedures.route_call, message)
                    if not isinstance(reply, Message):
                        await reply
            after = page.next
            if not after:
                return

    async def _delete_last_values(self, caller: Caller) -> None:
        async def delete(channel: str) -> None:
            if self._hub.channel_rule(channel).history is None:
                await clear_last_value(self._requester, self._router, caller, channel)
            else:
                await self._router.purger.purge(caller.realm, channel)

        after = ""
        while names := await self._values.first_names(caller.realm, "", bool, after, NAMES_PER_PAGE):
            await self._for_each(names, delete)
            after = names[-1]

    async def _delete_local_data(self, request: DeleteRealm, caller: Caller) -> RealmDeleted:
        realm = caller.realm
        names = list(self._router.queues.registry.by_realm.get(realm, ()))
        await self._for_each(names, partial(self._empty_queue, caller))
        async for channels in self._stored.all_names(realm):
            await self._for_each(channels, partial(self._purge_history, realm))
        await self._router.presence.users.forget(realm)
        return RealmDeleted(missing=self._stored.list_omissions())

    async def _empty_queue(self, caller: Caller, queue: str) -> None:
        for op in QUEUE_COMMANDS:
            await run_queue_command(self._requester, self._router.queues, caller, queue, {"op": op})

    async def _purge_history(self, realm: str, channel: str) -> None:
        if self._hub.channel_rule(channel).history is not None:
            await self._router.purger.purge(realm, channel)
            return
        # The configuration no longer says where this history is.
        for kind in self._hub.stores.histories.values():
            store = kind.open()
            if store is not None:
                await defer_outcome(partial(store.purge, realm, channel))

    async def _for_each[T](self, items: Iterable[T], delete: Callable[[T], Coroutine[Any, Any, None]]) -> None:
        """Run ``delete`` on all ``items``, a few at a time. Raises the first error."""
        for batch in batched(items, CONCURRENT_MAX, strict=False):
            outcomes = await DeferredList([start_coroutine(delete(item)) for item in batch], consumeErrors=True)
            for _, outcome in outcomes:
                if isinstance(outcome, Failure):
                    outcome.raiseException()
            await deferLater(self._hub.clock, 0)
