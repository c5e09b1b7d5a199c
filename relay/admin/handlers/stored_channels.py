"""Finds the channels that have a history in this process's stores, for ``channel.list``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from relay.admin.pagination import page
from relay.errors import RelayError
from relay.interfaces.storage import IHistoryCatalog

T = TypeVar("T")


class StoredChannels:
    """Queries all of this process's history stores.

    ``catalogs()`` returns the stores. In a cluster, they change as this node gains or loses leadership of Raft groups.
    """

    def __init__(self, clock: IReactorTime, catalogs: Callable[[], Iterable[IHistoryCatalog]] = tuple) -> None:
        self._clock = clock
        self._catalogs = catalogs

    async def first(self, realm: str, fits: Callable[[str], bool], after: str, count: int) -> list[str]:
        """Return channel names that sort after the name ``after`` and satisfy ``fits``.

        The result contains the first ``count`` such names from each store. Raises ``RelayError``.
        """
        result: list[str] = []
        for catalog in list(self._catalogs()):
            cursor, missing = after, count
            while missing:
                names, cursor = await _result(catalog.names, realm, cursor)
                matching, _ = await page(self._clock, names, fits, after, missing)
                result += matching
                missing -= len(matching)
                if not cursor:
                    break
        return result

    async def counts(self, realm: str, names: Sequence[str]) -> dict[str, int]:
        """Return the number of stored publications for each channel in ``names``.

        Channels with no stored publications are omitted. Raises ``RelayError``.
        """
        result: dict[str, int] = {}
        for catalog in list(self._catalogs()) if names else ():
            result |= await _result(catalog.counts, realm, names)
        return result


def _result(query: Callable[[str, Any, Callable[[T | RelayError], None]], None], realm: str, what: Any) -> Deferred[T]:
    result: Deferred[T] = Deferred()
    query(realm, what, lambda found: result.errback(found) if isinstance(found, RelayError) else result.callback(found))
    return result
