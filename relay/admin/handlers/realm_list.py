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
        usage = await self._measure(caller)
        matches = name_filter("", request.search)

        def is_listed(name: str) -> bool:
            is_nameable = re.match(REALM_PATTERN, name) is not None  # relay keeps its own data in realms that are not.
            return is_nameable and caller.realm in ("", name) and matches(name)

        candidates = keys_to_scan(usage, "", caller.only_rows)
        names, next_cursor = await select_page(self._hub.clock, candidates, is_listed, request.after, request.limit)
        rows = tuple(RealmShown(name=name, **usage[name]) for name in names)
        return RealmPage(realms=rows, next=next_cursor, missing=self._stored.list_omissions())

    async def _measure(self, caller: Caller) -> dict[str, Counter[str]]:
        """Return what each realm uses in this process, by the fields of ``RealmShown``."""
        usage: dict[str, Counter[str]] = defaultdict(Counter)
        for name, realm in self._hub.realms.items():
            if realm.sessions:
                usage[name]["sessions"] = len(realm.sessions)

        for queues in batched(list(self._router.queues.registry.queues.values()), QUEUES_PER_STEP, strict=False):
            for queue in queues:
                used = usage[queue.realm]
                used["queues"] += 1
                used["waiting"] += queue.waiting
                used["dead"] += queue.dead
                used["queue_bytes"] += queue.bytes
            await deferLater(self._hub.clock, 0)

        for name, count in (await self._stored.count_by_realm()).items():
            usage[name]["histories"] = count
        last_values = self._router.last_values
        if last_values.is_in_memory or not caller.forwarded:
            for name, count in (await last_values.count_by_realm()).items():
                usage[name]["last_values"] = count
        return usage
