"""What all workers have: users' memberships and revoked tokens. Worker 0 has the order, and tells who comes later.

    put ─▶ worker 0 ─▶ ``changed(value, before)`` on every worker ─▶ done
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from zope.interface import implementer

from relay.cluster.messages.work import Answer, Work
from relay.elsewhere import IShared
from relay.errors import RelayError

log = Logger(namespace="relay.workers")

Changed = Callable[[bytes | None, bytes | None], object]
Row = tuple[str, str, bytes | None]
"""Table, name and value; None: there is none any more."""
ROWS_MAX: Final = 1000
"""In one message."""


@implementer(IShared)
class Tables:
    """One per worker, whose number is ``number``. ``tables``: who hears of the changes of each."""

    def __init__(self, number: int, count: int, tables: Mapping[str, Changed], work: Callable[[], Work]) -> None:
        self._number = number
        self._count = count
        self._tables = tables
        self._work = work
        self._known: dict[tuple[str, str], bytes] = {}

    def serve(self, work: Work) -> None:
        """Take what the others have."""
        if self._number:
            work.take("changed", list[Row], lambda worker, rows, answer: self._changed(rows))
        else:
            work.take("put", Row, self._put)

    def greet(self, worker: int) -> None:
        """It has just come: worker 0 tells it all."""
        if not self._number:
            rows = [(table, name, value) for (table, name), value in self._known.items()]
            for at in range(0, len(rows), ROWS_MAX):
                self._work().tell(worker, "changed", rows[at : at + ROWS_MAX])

    # --- IShared --------------------------------------------------------------------------------------------------

    async def put(self, table: str, name: str, value: bytes) -> None:
        """Have it on all workers. Raises ``RelayError``."""
        done: Deferred[None] = Deferred()
        self._ask(table, name, value, lambda _, error: done.callback(None) if error is None else done.errback(error))
        await done

    def want(self, table: str, name: str, value: bytes | None) -> None:
        """The same, without waiting; None: remove it."""
        self._ask(table, name, value, _done)

    def _ask(self, table: str, name: str, value: bytes | None, done: Answer) -> None:
        if self._number:
            self._work().ask(0, "put", (table, name, value), None, done)
        else:
            self._put(0, (table, name, value), done)

    def _put(self, worker: int, row: Row, answer: Answer) -> None:
        self._changed([row])
        for each in range(1, self._count):
            self._work().tell(each, "changed", [row])
        answer(None, None)

    def _changed(self, rows: list[Row]) -> None:
        for table, name, value in rows:
            before = self._known.get((table, name))
            if value is None:
                self._known.pop((table, name), None)
            else:
                self._known[table, name] = value
            if value != before:
                self._tables[table](value, before)


def _done(found: object, error: RelayError | None) -> None:
    if error is not None:
        log.warn("telling all workers: {error}", error=str(error))
