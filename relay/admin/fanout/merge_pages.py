"""Merges one page of a list from each node into a single page.

Every node receives the same cursor, and returns its first rows after that cursor. All of these rows are then sorted
together. A node may have more rows after the end of its page, so the merged list is known to be complete only up to the
end of the page that ends earliest. To return 50 rows, it is therefore necessary to request 50 from every node.

A cursor has the same meaning on every node, so any node can answer the request for the next page. It also stays valid
when rows are added or removed.

Some lists are sorted by a count, such as a channel's number of subscribers, and several nodes may have a row for the
same channel. The row is sorted by the highest count on any single node, but it displays the sum over all nodes. To
compute that sum, the row is requested by name from each node whose page did not include it.

Such a request may reveal that the row's count on that node is high enough to sort the row before the cursor. In that
case the row has already appeared on an earlier page, and is skipped.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from msgspec import structs

from relay.admin.fanout.merge import Key, has_shared_rows, key_of_row, merge_replies
from relay.admin.pagination import SortKey, decode_cursor, encode_cursor
from relay.admin.schema.base import PAGE_MAX, Pages, Reply
from relay.errors import RelayError
from relay.util.node_ids import NodeId

ROUNDS_MAX: Final = 10
"""The maximum number of request rounds for one page.

Another round is needed when all the rows that the nodes returned have already appeared on an earlier page. At the
limit, the caller gets an empty page and a cursor from which to continue.
"""

Answers = Mapping[NodeId, Reply | RelayError]
"""Replies by node number."""
FetchPages = Callable[[Mapping[NodeId, tuple[Any, tuple[str, ...]]]], Awaitable[Answers]]
"""A function that sends a request to each of the given nodes, optionally for certain named rows only."""


async def merge_node_pages(
    pages: Pages, request: Any, answers: Answers, fetch_pages: FetchPages, cooperate: Callable[[], Awaitable[object]]
) -> Any:
    """Merge the nodes' pages in ``answers`` into one reply that contains at most one page of sorted rows.

    Args:
        fetch_pages: Sends follow-up requests to the nodes.
        cooperate: Yields to the reactor.
    """
    return await _PageMerger(pages, request, fetch_pages, cooperate).merge(answers)


class _PageEnd(NamedTuple):
    """The sort position and the name of a page's last row."""

    position: SortKey
    name: str


class _PageMerger:
    """Builds the merged page for one request."""

    def __init__(
        self, pages: Pages, request: Any, fetch_pages: FetchPages, cooperate: Callable[[], Awaitable[object]]
    ) -> None:
        self._pages = pages
        self._request = request
        self._fetch_pages = fetch_pages
        self._cooperate = cooperate
        self._order = getattr(request, "order", "")
        self._rank_column = pages.rank_columns.get(self._order, "")
        self._is_ranked = bool(self._rank_column)

        # The state of the current round of requests.
        self._rows_by_node: dict[NodeId, dict[Key, Any]] = {}
        self._positions: dict[Key, SortKey] = {}  # each row's earliest position on any node
        self._earliest_end: _PageEnd | None = None  # None if no node has more rows

    async def merge(self, answers: Answers) -> Any:
        """Return the reply that holds the merged page."""
        rows_field = self._pages.rows_field
        replies: list[Any] = [answer for answer in answers.values() if isinstance(answer, Reply)]
        is_paginated = hasattr(replies[0], "next")
        if not is_paginated:
            reply = merge_replies(replies)
            rows = sorted(getattr(reply, rows_field), key=self._position_of)
            return structs.replace(reply, **{rows_field: tuple(rows)})

        # Leave out the rows here. Only those that fit on the page are merged, below.
        reply = merge_replies([structs.replace(node_reply, **{rows_field: ()}) for node_reply in replies])
        needs_totals = self._is_ranked and has_shared_rows(type(reply), rows_field)
        row_keys = await self._find_rows_after_cursor(answers, needs_totals)
        next_cursor = self._next_cursor(row_keys)

        await self._cooperate()
        rows = [self._merge_row(row_key) for row_key in row_keys[: self._request.limit]]
        if needs_totals:
            rows.sort(key=lambda row: -getattr(row, self._rank_column))
        return structs.replace(reply, **{rows_field: tuple(rows), "next": next_cursor})

    async def _find_rows_after_cursor(self, answers: Answers, needs_totals: bool) -> list[Key]:
        """Return the sorted keys of the rows that follow the cursor, requesting further pages while there are none."""
        cursor = self._decode_request_cursor()
        for round_number in range(1, ROUNDS_MAX + 1):
            await self._index_pages(answers)
            positions = self._positions
            end = self._earliest_end
            row_keys = [row_key for row_key in positions if end is None or positions[row_key] <= end.position]
            if needs_totals:
                await self._fetch_missing_rows(row_keys)

            await self._cooperate()
            row_keys = [row_key for row_key in row_keys if cursor < positions[row_key]]
            if row_keys or end is None or round_number == ROUNDS_MAX:
                break

            next_request = structs.replace(self._request, after=self._cursor_after(end), limit=PAGE_MAX)
            answers = await self._fetch_pages(dict.fromkeys(self._rows_by_node, (next_request, ())))
        return sorted(row_keys, key=positions.__getitem__)

    async def _index_pages(self, answers: Answers) -> None:
        """Start a round with the pages in ``answers``."""
        self._rows_by_node = {}
        self._positions = {}
        page_ends = []
        for node, answer in answers.items():
            if not isinstance(answer, Reply):
                continue

            await self._cooperate()
            reply: Any = answer
            rows = getattr(reply, self._pages.rows_field)
            self._rows_by_node[node] = {key_of_row(row): row for row in rows}
            self._record_positions(self._rows_by_node[node])
            if reply.next:
                name, _ = key_of_row(rows[-1])
                page_ends.append(_PageEnd(self._position_of(rows[-1]), name))

        self._earliest_end = min(page_ends, key=lambda end: end.position, default=None)

    async def _fetch_missing_rows(self, row_keys: Iterable[Key]) -> None:
        """Fetch from each node those of ``row_keys`` that were not on its page, and update the rows' positions."""
        missing_names = {}
        for node, rows in self._rows_by_node.items():
            missing_names[node] = [name for name, realm in row_keys if (name, realm) not in rows]

        lookup = structs.replace(self._request, after="", limit=PAGE_MAX)
        while any(missing_names.values()):
            requests = {node: (lookup, tuple(names[:PAGE_MAX])) for node, names in missing_names.items() if names}
            answers = await self._fetch_pages(requests)
            for node, answer in answers.items():
                if isinstance(answer, Reply):
                    self._rows_by_node[node].update(
                        (key_of_row(row), row) for row in getattr(answer, self._pages.rows_field)
                    )
            missing_names = {node: names[PAGE_MAX:] for node, names in missing_names.items()}

        self._positions.clear()
        for rows in self._rows_by_node.values():
            self._record_positions(rows)

    def _record_positions(self, rows: Mapping[Key, Any]) -> None:
        positions = self._positions
        for row_key, row in rows.items():
            position = self._position_of(row)
            if row_key not in positions or position < positions[row_key]:
                positions[row_key] = position

    def _position_of(self, row: Any) -> SortKey:
        name, _ = key_of_row(row)
        if self._is_ranked:
            return -getattr(row, self._rank_column), self._pages.tie_breaker(name)
        return 0, name

    def _merge_row(self, row_key: Key) -> Any:
        return merge_replies([rows[row_key] for rows in self._rows_by_node.values() if row_key in rows])

    def _decode_request_cursor(self) -> SortKey:
        rank, name = decode_cursor(self._request.after, self._is_ranked, self._pages.tie_breaker)
        if self._is_ranked and not rank:
            # A malformed cursor, which the nodes reject or interpret themselves.
            return decode_cursor("", self._is_ranked, self._pages.tie_breaker)
        return rank, name

    def _next_cursor(self, row_keys: list[Key]) -> str:
        if self._order in self._pages.single_page_orders:
            return ""
        if len(row_keys) > self._request.limit:
            last_key = row_keys[self._request.limit - 1]
            name, _ = last_key
            return self._cursor_after(_PageEnd(self._positions[last_key], name))
        if self._earliest_end is not None:
            return self._cursor_after(self._earliest_end)
        return ""

    def _cursor_after(self, end: _PageEnd) -> str:
        return encode_cursor(end.position, end.name, self._is_ranked)
