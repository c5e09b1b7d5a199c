"""Finds the channels that have a history in this process's stores, for ``channel.list`` and ``realm.*``."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial

from twisted.internet.interfaces import IReactorTime

from relay.admin.pagination import select_page
from relay.admin.schema.base import Missing
from relay.interfaces.storage import IHistoryCatalog
from relay.util.coroutines import defer_outcome


class StoredChannels:
    """Queries all of this process's history stores.

    ``catalogs()`` returns the stores. In a cluster, they change as this node gains or loses leadership of Raft groups.
    """

    def __init__(self, clock: IReactorTime, catalogs: Callable[[], Iterable[IHistoryCatalog]] = tuple) -> None:
        self._clock = clock
        self._catalogs = catalogs

    def list_omissions(self) -> tuple[Missing, ...]:
        """Return the stores whose answers are incomplete at the moment. Only Redis's can be."""
        return tuple(Missing(node="redis", why=catalog.omission) for catalog in self._catalogs() if catalog.omission)

    async def find_names(self, realm: str, predicate: Callable[[str], bool], after: str, count: int) -> list[str]:
        """Return channel names that sort after the name ``after`` and satisfy ``predicate``.

        The result contains the first ``count`` such names from each store. Raises ``RelayError``.
        """
        result: list[str] = []
        for catalog in list(self._catalogs()):
            cursor = after
            missing = count
            while missing:
                names, cursor = await defer_outcome(partial(catalog.names, realm, cursor))
                matching, _ = await select_page(self._clock, names, predicate, after, missing)
                result += matching
                missing -= len(matching)
                if not cursor:
                    break
        return result

    async def all_names(self, realm: str) -> AsyncIterator[Sequence[str]]:
        """Yield pages of all channels that a realm has at this moment, in no order. Raises ``RelayError``."""
        for catalog in list(self._catalogs()):
            catalog.refresh()
            cursor = ""
            while True:
                names, cursor = await defer_outcome(partial(catalog.names, realm, cursor))
                yield names
                if not cursor:
                    break

    async def count_by_realm(self) -> Counter[str]:
        """Return the number of channels in each realm that has any. Raises ``RelayError``."""
        counts: Counter[str] = Counter()
        for catalog in list(self._catalogs()):
            counts.update(await defer_outcome(catalog.count_by_realm))
        return counts

    async def counts(self, realm: str, names: Sequence[str]) -> dict[str, int]:
        """Return the number of stored publications for each channel in ``names``.

        Channels with no stored publications are omitted. Raises ``RelayError``.
        """
        if not names:
            return {}

        result: dict[str, int] = {}
        for catalog in list(self._catalogs()):
            result |= await defer_outcome(partial(catalog.counts, realm, names))
        return result
