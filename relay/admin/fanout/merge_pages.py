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

from collections.abc import Awaitable, Callable, Iterable, Mapping, MutableMapping
from operator import itemgetter
from typing import Any, Final

from msgspec import structs

from relay.admin.fanout.merge import Key, key, merged, same_rows
from relay.admin.pagination import SortKey, decode_cursor, encode_cursor
from relay.admin.schema.base import PAGE_MAX, Pages, Reply
from relay.errors import RelayError

ROUNDS_MAX: Final = 10
"""The maximum number of request rounds for one page.

Another round is needed when all the rows that the nodes returned have already appeared on an earlier page. At the
limit, the caller gets an empty page and a cursor from which to continue.
"""

Answers = Mapping[int, Reply | RelayError]
"""Replies by node number."""
FetchPages = Callable[[Mapping[int, tuple[Any, tuple[str, ...]]]], Awaitable[Answers]]
"""A function that sends a request to each of the given nodes, optionally for certain named rows only."""


async def join(
    pages: Pages, request: Any, answers: Answers, fetch_pages: FetchPages, cooperate: Callable[[], Awaitable[object]]
) -> Any:
    """Merge the nodes' pages in ``answers`` into one reply that contains at most one page of sorted rows.

    Args:
        fetch_pages: Sends follow-up requests to the nodes.
        cooperate: Yields to the reactor.
    """
    order = getattr(request, "order", "")
    column = pages.ranks.get(order, "")

    def position_of(row: Any) -> SortKey:
        name = key(row)[0]
        return (-getattr(row, column), pages.tie(name)) if column else (0, name)

    replies: list[Any] = [each for each in answers.values() if isinstance(each, Reply)]
    if not hasattr(replies[0], "next"):
        reply = merged(replies)
        return structs.replace(reply, **{pages.rows: tuple(sorted(getattr(reply, pages.rows), key=position_of))})
    # Leave out the rows here. Only those that fit on the page are merged, below.
    reply = merged([structs.replace(each, **{pages.rows: ()}) for each in replies])
    after = decode_cursor(request.after, bool(column), pages.tie)
    if column and not after[0]:
        after = decode_cursor("", True, pages.tie)  # An older version's cursor; the nodes interpret it.
    spread = bool(column) and same_rows(type(reply), pages.rows)
    for number in range(ROUNDS_MAX):
        rows, positions, end = await _read(pages, answers, position_of, cooperate)
        if end is not None:
            positions = {each: at for each, at in positions.items() if at <= end[0]}
        if spread:
            await _fetch_missing_rows(pages, request, rows, positions, fetch_pages)
            row_keys, positions = positions, {}
            for table in rows.values():
                _record_positions(positions, table, position_of)
            positions = {each: positions[each] for each in row_keys}
        await cooperate()
        keys = sorted((each for each, at in positions.items() if after < at), key=positions.__getitem__)
        if keys or end is None or number == ROUNDS_MAX - 1:
            break
        next_request = structs.replace(
            request, after=encode_cursor(end[0], key(end[1])[0], bool(column)), limit=PAGE_MAX
        )
        answers = await fetch_pages(dict.fromkeys(rows, (next_request, ())))
    chosen = keys[: request.limit]
    next_ = ""
    if order in pages.whole:
        pass
    elif len(keys) > len(chosen):
        next_ = encode_cursor(positions[chosen[-1]], chosen[-1][0], bool(column))
    elif end is not None:
        next_ = encode_cursor(end[0], key(end[1])[0], bool(column))
    await cooperate()
    merged_rows = [merged([each[name] for each in rows.values() if name in each]) for name in chosen]
    if spread:
        merged_rows.sort(key=lambda row: -getattr(row, column))
    return structs.replace(reply, **{pages.rows: tuple(merged_rows), "next": next_})


async def _read(
    pages: Pages, answers: Answers, position_of: Callable[[Any], SortKey], cooperate: Callable[[], Awaitable[object]]
) -> tuple[dict[int, dict[Key, Any]], dict[Key, SortKey], tuple[SortKey, Any] | None]:
    """Index the rows of each node's page.

    Returns:
        A tuple of three values. The first holds each node's rows by key. The second maps each key to its earliest sort
        position on any node. The third is the position and last row of the page that ends earliest, or None if no node
        has more rows.
    """
    rows: dict[int, dict[Key, Any]] = {}
    positions: dict[Key, SortKey] = {}
    last: list[tuple[SortKey, Any]] = []
    for node, each in answers.items():
        if isinstance(each, Reply):
            await cooperate()
            reply: Any = each
            rows[node] = {key(row): row for row in getattr(reply, pages.rows)}
            _record_positions(positions, rows[node], position_of)
            if reply.next:
                row = getattr(reply, pages.rows)[-1]
                last.append((position_of(row), row))
    return rows, positions, min(last, key=itemgetter(0), default=None)


def _record_positions(
    positions: dict[Key, SortKey], table: Mapping[Key, Any], position_of: Callable[[Any], SortKey]
) -> None:
    """Update ``positions`` with the sort position of each row in ``table``, keeping the earliest for each row."""
    for name, row in table.items():
        at = position_of(row)
        if name not in positions or at < positions[name]:
            positions[name] = at


async def _fetch_missing_rows(
    pages: Pages,
    request: Any,
    rows: Mapping[int, MutableMapping[Key, Any]],
    row_keys: Iterable[Key],
    fetch_pages: FetchPages,
) -> None:
    """Fetch the rows in ``row_keys`` that were not on a node's page, and add them to ``rows``."""
    missing = {node: [each[0] for each in row_keys if each not in table] for node, table in rows.items()}
    lookup_request = structs.replace(request, after="", limit=PAGE_MAX)
    while missing := {node: names for node, names in missing.items() if names}:
        found = await fetch_pages({node: (lookup_request, tuple(names[:PAGE_MAX])) for node, names in missing.items()})
        for node, reply in found.items():
            if isinstance(reply, Reply):
                rows[node].update((key(row), row) for row in getattr(reply, pages.rows))
        missing = {node: names[PAGE_MAX:] for node, names in missing.items()}
