"""Admin operations that show the plugins and components, their running work, and their recent errors."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any, Final

from msgspec import structs
from twisted.internet.interfaces import IReactorTime

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.pagination import name_filter, select_page
from relay.admin.schema import application as schema
from relay.admin.schema.application import (
    PROCEDURES_MAX,
    ApplicationDescribed,
    ApplicationPage,
    DescribeApplication,
    ErrorPage,
    ErrorShown,
    ListApplication,
    ListErrors,
    ListRunning,
    PartShown,
    WorkPage,
    WorkShown,
)
from relay.app import Method
from relay.core.authorization import is_allowed
from relay.hosting.error_log import TRACEBACK_CHARS_MAX, ErrorEntry, ErrorLog
from relay.hosting.invocation import Invocation
from relay.hosting.stacks import describe_wait

CACHED_DOCUMENTS_MAX: Final = 8


class ApplicationOperations:
    """Handles the ``application.*`` operations. The application serves all realms, so a tenant may use none.

    Args:
        describe_parts: Returns this process's plugins and components, without their errors.
        running: The application's running work. It is read anew for each request.
        process_id: Makes the IDs of errors and of work unique among all processes.
        worker: The number of this worker, or "" if the node has none.
    """

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        clock: IReactorTime,
        describe_parts: Callable[[], Iterable[PartShown]],
        errors: ErrorLog,
        running: Iterable[Invocation],
        process_id: str,
        worker: str,
    ) -> None:
        self._clock = clock
        self._describe_parts = describe_parts
        self._errors = errors
        self._running = running
        self._process_id = process_id
        self._worker = worker
        dispatcher.register(schema.LIST_APPLICATION, self._list_parts)
        dispatcher.register(schema.LIST_ERRORS, self._list_errors)
        dispatcher.register(schema.LIST_RUNNING, self._list_running)

    async def _list_parts(self, request: ListApplication, caller: Caller) -> ApplicationPage:
        caller.require_node_wide()
        parts = {part.name: self._complete(part, caller) for part in self._describe_parts()}
        matches = name_filter("", request.search)

        def is_listed(name: str) -> bool:
            return matches(name) or any(map(matches, parts[name].procedures))

        names, next_cursor = await select_page(self._clock, parts, is_listed, request.after, request.limit)
        return ApplicationPage(parts=tuple(parts[name] for name in names), next=next_cursor)

    def _complete(self, part: PartShown, caller: Caller) -> PartShown:
        """Add a part's errors, and leave out the procedures that are not among the caller's names."""
        names = sorted(part.procedures)[:PROCEDURES_MAX]
        procedures = tuple(name for name in names if is_allowed(caller.name_permissions, "call", "procedure", name))
        last_at = max((entry.last_at for entry in self._errors if entry.owner == part.name), default=0)
        errors = self._errors.total(part.name)
        return structs.replace(part, procedures=procedures, errors=errors, error_at_ms=int(last_at * 1000))

    async def _list_errors(self, request: ListErrors, caller: Caller) -> ErrorPage:
        caller.require_node_wide()
        entries = (entry for entry in self._errors if request.name in ("", entry.owner))
        rows = {row.id: row for row in (self._describe_error(entry, request.tracebacks) for entry in entries)}
        ids, next_cursor = await select_page(
            self._clock, rows, lambda _: True, request.after, request.limit, lambda id_: rows[id_].at_ms
        )
        return ErrorPage(errors=tuple(rows[id_] for id_ in ids), next=next_cursor)

    def _describe_error(self, entry: ErrorEntry, with_traceback: bool) -> ErrorShown:
        return ErrorShown(
            id=f"{self._process_id}-{entry.number}",
            name=entry.owner,
            kind=entry.kind.value,
            source=entry.source,
            message=entry.message,
            count=entry.count,
            first_at_ms=int(entry.first_at * 1000),
            at_ms=int(entry.last_at * 1000),
            traceback=entry.traceback if with_traceback else "",
            worker=self._worker,
        )

    async def _list_running(self, request: ListRunning, caller: Caller) -> WorkPage:
        caller.require_node_wide()
        started_by = self._clock.seconds() - request.longer_than_s
        invocations = {
            f"{int(invocation.started_at * 1000):013}-{self._process_id}-{id(invocation):x}": invocation
            for invocation in self._running
            if invocation.started_at <= started_by and request.name in ("", invocation.entry.owner)
        }
        ids, next_cursor = await select_page(self._clock, invocations, lambda _: True, request.after, request.limit)
        return WorkPage(running=tuple(self._describe_work(id_, invocations[id_]) for id_ in ids), next=next_cursor)

    def _describe_work(self, id_: str, invocation: Invocation) -> WorkShown:
        entry = invocation.entry
        return WorkShown(
            id=id_,
            name=entry.owner,
            kind=entry.kind.value,
            source=self._errors.clean(entry.source),
            started_at_ms=int(invocation.started_at * 1000),
            cancelled=invocation.was_cancelled,
            threads=len(invocation.threads),
            stack=self._errors.clean(describe_wait(invocation), TRACEBACK_CHARS_MAX),
            worker=self._worker,
        )


class DescriptionOperation:
    """Handles ``application.openapi``. A caller sees the same procedures as in ``application.list``.

    Args:
        methods: The plugins' handlers, by the name of the procedure. They do not change while the node runs.
    """

    def __init__(self, dispatcher: AdminDispatcher, methods: Mapping[str, Method]) -> None:
        self._methods = methods
        self._document_for = lru_cache(CACHED_DOCUMENTS_MAX)(self._build_document)
        dispatcher.register(schema.DESCRIBE_APPLICATION, self._describe)

    def _describe(self, request: DescribeApplication, caller: Caller) -> ApplicationDescribed:
        caller.require_node_wide()
        names = tuple(name for name in self._methods if is_allowed(caller.name_permissions, "call", "procedure", name))
        return ApplicationDescribed(openapi=self._document_for(names))

    def _build_document(self, names: tuple[str, ...]) -> dict[str, Any]:
        from relay.admin.rest.application_openapi import build_document  # Most nodes are never asked.

        return build_document({name: self._methods[name] for name in names})
