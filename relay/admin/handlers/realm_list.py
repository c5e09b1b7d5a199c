"""The operation ``realm.list``. A realm is not declared anywhere: it exists while a session or a store has its name."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from itertools import batched
from typing import TYPE_CHECKING, Final

from twisted.internet.task import deferLater

from relay.admin.handlers.stored_channels import StoredChannels
from relay.admin.pagination import keys_to_scan, name_filter, select_page
from relay.admin.schema.base import REALM_PATTERN
from relay.admin.schema.realms import LIST_REALMS, ListRealms, RealmPage, RealmShown

if TYPE_CHECKING:
    from relay.admin.dispatcher import AdminDispatcher, Caller
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.interfaces.storage import IHistoryCatalog

QUEUES_PER_STEP: Final = 2000
"""The number of queues to add up before yielding to the reactor."""


class RealmListOperation:
    """Handles ``realm.list``. ``catalogs`` returns the history stores of this process."""

    def __init__(
        self, dispatcher: AdminDispatcher, hub: Hub, router: Router, catalogs: Callable[[], Iterable[IHistoryCatalog]]
    ) -> None:
        self._hub = hub
        self._router = router
        self._stored = StoredChannels(hub.clock, catalogs)
        dispatcher.register(LIST_REALMS, self._list)

    async def _list(self, request: ListRealms, caller: Caller) -> RealmPage:
        histories = await self._stored.count_by_realm()
        last_values = await self._count_last_values(caller)
        sessions = {name: len(realm.sessions) for name, realm in self._hub.realms.items() if realm.sessions}
        all_names = {*sessions, *self._router.queues.registry.by_realm, *histories, *last_values}
        matches = name_filter("", request.search)

        def is_listed(name: str) -> bool:
            is_nameable = re.match(REALM_PATTERN, name) is not None  # relay keeps its own data in realms that are not.
            return is_nameable and caller.realm in ("", name) and matches(name)

        candidates = keys_to_scan(all_names, caller.realm, caller.only_rows)
        names, next_cursor = await select_page(self._hub.clock, candidates, is_listed, request.after, request.limit)
        queues = await self._measure_queues(names)
        rows = tuple(
            RealmShown(
                name=name,
                sessions=sessions.get(name, 0),
                histories=histories[name],
                last_values=last_values.get(name, 0),
                **queues[name],
            )
            for name in names
        )
        return RealmPage(realms=rows, next=next_cursor, missing=self._stored.list_omissions())

    async def _count_last_values(self, caller: Caller) -> dict[str, int]:
        last_values = self._router.last_values
        return await last_values.count_by_realm() if last_values.is_in_memory or not caller.forwarded else {}

    async def _measure_queues(self, realms: list[str]) -> dict[str, Counter[str]]:
        """Return what the queues of these realms use in this process, by the fields of ``RealmShown``."""
        by_realm = self._router.queues.registry.by_realm
        all_queues = [queue for realm in realms for queue in by_realm.get(realm, {}).values()]
        usage: dict[str, Counter[str]] = defaultdict(Counter)
        for queues in batched(all_queues, QUEUES_PER_STEP, strict=False):
            for queue in queues:
                used = usage[queue.realm]
                used["queues"] += 1
                used["waiting"] += queue.waiting
                used["dead"] += queue.dead
                used["queue_bytes"] += queue.bytes
            await deferLater(self._hub.clock, 0)
        return usage
