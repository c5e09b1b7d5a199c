"""One page of a list, out of a page of each node.

Each node sends its first rows behind the same place; sorted together, they are right as far as the node that has come
least far. So a page of 50 costs 50 rows of each node, and the place where the next one begins means the same to all
nodes: it stays right whatever comes and goes, and whichever node is asked next.

By a count, a row stands where the node has it that has most of it. Rows that another node has further behind are looked
up there by name, because their counts are sums; one that turns out to stand further in front was on a page before.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, MutableMapping
from operator import itemgetter
from typing import Any, Final

from msgspec import structs

from relay.admin.fanout.merge import Key, key, merged, same_rows
from relay.admin.pagination import Place, place_after, written
from relay.admin.schema.base import PAGE_MAX, Pages, Reply
from relay.errors import RelayError

ROUNDS_MAX: Final = 10
"""Where all that the nodes send was on pages before; then a page is empty, and another one follows."""

Answers = Mapping[int, Reply | RelayError]
"""By the number of the node."""
Ask = Callable[[Mapping[int, tuple[Any, tuple[str, ...]]]], Awaitable[Answers]]
"""Sends each node a request, with the names of the rows that are wanted, or none. Any: the operation's own request."""


async def join(
    pages: Pages, request: Any, answers: Answers, ask: Ask, turn: Callable[[], Awaitable[object]]
) -> Any:
    """One reply with the rows of ``answers`` in order, and no more than a page. ``turn()`` lets others have theirs.

    Any: the operation's own request and reply.
    """
    order = getattr(request, "order", "")
    column = pages.ranks.get(order, "")

    def place(row: Any) -> Place:
        name = key(row)[0]
        return (-getattr(row, column), pages.tie(name)) if column else (0, name)

    replies: list[Any] = [each for each in answers.values() if isinstance(each, Reply)]
    if not hasattr(replies[0], "next"):
        reply = merged(replies)
        return structs.replace(reply, **{pages.rows: tuple(sorted(getattr(reply, pages.rows), key=place))})
    # The rows are merged below, as many as a page has.
    reply = merged([structs.replace(each, **{pages.rows: ()}) for each in replies])
    after = place_after(request.after, bool(column), pages.tie)
    if column and not after[0]:
        after = place_after("", True, pages.tie)  # from an earlier version: the nodes know what it means
    spread = bool(column) and same_rows(type(reply), pages.rows)
    for number in range(ROUNDS_MAX):
        rows, places, end = await _read(pages, answers, place, turn)
        if end is not None:
            places = {each: at for each, at in places.items() if at <= end[0]}
        if spread:
            await _look_up(pages, request, rows, places, ask)
            wanted, places = places, {}
            for table in rows.values():
                _stand(places, table, place)
            places = {each: places[each] for each in wanted}
        await turn()
        keys = sorted((each for each, at in places.items() if after < at), key=places.__getitem__)
        if keys or end is None or number == ROUNDS_MAX - 1:
            break
        onward = structs.replace(request, after=written(end[0], key(end[1])[0], bool(column)), limit=PAGE_MAX)
        answers = await ask(dict.fromkeys(rows, (onward, ())))
    chosen = keys[: request.limit]
    next_ = ""
    if order in pages.whole:
        pass
    elif len(keys) > len(chosen):
        next_ = written(places[chosen[-1]], chosen[-1][0], bool(column))
    elif end is not None:
        next_ = written(end[0], key(end[1])[0], bool(column))
    await turn()
    shown = [merged([each[name] for each in rows.values() if name in each]) for name in chosen]
    if spread:
        shown.sort(key=lambda row: -getattr(row, column))
    return structs.replace(reply, **{pages.rows: tuple(shown), "next": next_})


async def _read(
    pages: Pages, answers: Answers, place: Callable[[Any], Place], turn: Callable[[], Awaitable[object]]
) -> tuple[dict[int, dict[Key, Any]], dict[Key, Place], tuple[Place, Any] | None]:
    """The rows of each node by their keys, where each stands first, and the last row of the node that has come least
    far; None: no node has more."""
    rows: dict[int, dict[Key, Any]] = {}
    places: dict[Key, Place] = {}
    last: list[tuple[Place, Any]] = []
    for node, each in answers.items():
        if isinstance(each, Reply):
            await turn()
            reply: Any = each
            rows[node] = {key(row): row for row in getattr(reply, pages.rows)}
            _stand(places, rows[node], place)
            if reply.next:
                row = getattr(reply, pages.rows)[-1]
                last.append((place(row), row))
    return rows, places, min(last, key=itemgetter(0), default=None)


def _stand(places: dict[Key, Place], table: Mapping[Key, Any], place: Callable[[Any], Place]) -> None:
    """Note where each row stands first."""
    for name, row in table.items():
        at = place(row)
        if name not in places or at < places[name]:
            places[name] = at


async def _look_up(
    pages: Pages, request: Any, rows: Mapping[int, MutableMapping[Key, Any]], wanted: Iterable[Key], ask: Ask
) -> None:
    """Add to ``rows`` those of ``wanted`` that a node has further behind."""
    missing = {node: [each[0] for each in wanted if each not in table] for node, table in rows.items()}
    plain = structs.replace(request, after="", limit=PAGE_MAX)
    while missing := {node: names for node, names in missing.items() if names}:
        found = await ask({node: (plain, tuple(names[:PAGE_MAX])) for node, names in missing.items()})
        for node, reply in found.items():
            if isinstance(reply, Reply):
                rows[node].update((key(row), row) for row in getattr(reply, pages.rows))
        missing = {node: names[PAGE_MAX:] for node, names in missing.items()}
