"""What all workers have: users' memberships and revoked tokens. Worker 0 has the order, and tells who comes later.

    put ─▶ worker 0 ─▶ ``changed(value, before)`` on every worker ─▶ done
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.cluster.routing.internal_rpc import Answer, InternalRpc
from relay.errors import RelayError
from relay.interfaces.cluster import ISharedTables

if TYPE_CHECKING:
    from relay.cluster.coordination.shared_tables import ReplicatedTables

log = Logger(namespace="relay.workers")

Changed = Callable[[bytes | None, bytes | None], object]
Row = tuple[str, str, bytes | None]
"""Table, name and value; None: there is none any more."""
ROWS_MAX: Final = 1000
"""In one message."""


@implementer(ISharedTables)
class WorkerTables:
    """One per worker, whose number is ``number``. ``tables``: who hears of the changes of each."""

    def __init__(self, number: int, count: int, tables: Mapping[str, Changed], work: Callable[[], InternalRpc]) -> None:
        self._number = number
        self._count = count
        self._tables = tables
        self._work = work
        self._known: dict[tuple[str, str], bytes] = {}

    def serve(self, work: InternalRpc) -> None:
        """Take what the others have."""
        if self._number:
            work.take("changed", list[Row], lambda worker, rows, answer: self._changed(rows))
        else:
            work.take("put", Row, self._put)
            work.take("want", Row, self._put)

    def serve_cluster(self, work: InternalRpc, shared: ReplicatedTables) -> None:
        """Worker 0 of a cluster's node: the cluster has the order, and rows go by their keys there."""

        def put(worker: int, row: tuple[str, str, bytes], answer: Answer) -> None:
            def failed(failure: Failure) -> None:
                if not isinstance(failure.value, RelayError):
                    failure.raiseException()
                answer(None, failure.value)

            Deferred.fromCoroutine(shared.put(*row)).addCallbacks(lambda _: answer(None, None), failed)

        def want(worker: int, row: Row, answer: Answer) -> None:
            shared.want_for_another(*row)
            answer(None, None)

        def changed(table: str, key: str, value: bytes | None) -> None:
            if table in self._tables:
                self._note(table, key, value)
                work.tell_all(self._count, "changed", [(table, key, value)])

        work.take("put", tuple[str, str, bytes], put)
        work.take("want", Row, want)
        shared.on_changed.append(changed)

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
        self._ask("put", (table, name, value), lambda _, error: done.errback(error) if error else done.callback(None))
        await done

    def want(self, table: str, name: str, value: bytes | None) -> None:
        """The same, without waiting; None: remove it."""
        self._ask("want", (table, name, value), _done)

    def _ask(self, what: str, row: Row, done: Answer) -> None:
        if self._number:
            self._work().ask(0, what, row, None, done)
        else:
            self._put(0, row, done)

    def _put(self, worker: int, row: Row, answer: Answer) -> None:
        self._changed([row])
        for each in range(1, self._count):
            self._work().tell(each, "changed", [row])
        answer(None, None)

    def _changed(self, rows: list[Row]) -> None:
        for table, name, value in rows:
            before = self._note(table, name, value)
            if value != before:
                self._tables[table](value, before)

    def _note(self, table: str, name: str, value: bytes | None) -> bytes | None:
        """What there was before."""
        before = self._known.pop((table, name), None)
        if value is not None:
            self._known[table, name] = value
        return before


def _done(found: object, error: RelayError | None) -> None:
    if error is not None:
        log.warn("telling all workers: {error}", error=str(error))
