"""Cursor-based pagination of large in-memory collections, without blocking the reactor.

Even a scan of 100,000 names is cheap. The scan keeps a provisional page of the first matches in sort order. Once that
page is full, most further names sort after its last row, so a single comparison rejects each of them. Only the
remaining names are checked against the search text and the caller's permissions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from relay.config.types import WHOLE_MAX
from relay.wire.names import is_pattern, matches

SCAN_BATCH_SIZE: Final = 1000
"""The number of names to scan before yielding to the reactor. Searching one batch takes half a millisecond."""
_RANK_DIGITS_MAX: Final = 16

SortKey = tuple[int, Any]
"""A row's sort key, which consists of its negated rank and its name.

The rank is the number by which a list is sorted, such as a subscriber count. Negating it puts the highest first.
"""


def name_filter(pattern: str, search: str) -> Callable[[str], bool]:
    """Return a predicate for names that match ``pattern`` and contain ``search``.

    The search ignores case. An empty ``pattern`` or ``search`` matches every name.
    """
    search = search.casefold()

    def is_match(name: str) -> bool:
        if search and search not in name.casefold():
            return False
        return not pattern or name == pattern or matches(pattern, name)

    return is_match


def keys_to_scan(collection: Collection[str], pattern: str, only: Sequence[str] = ()) -> Iterable[str]:
    """Return the keys of ``collection`` that have to be scanned.

    Normally, all keys are returned. If ``only`` lists specific names, or ``pattern`` has no wildcards, those names are
    looked up directly, which avoids a full scan.
    """
    if not only and (not pattern or is_pattern(pattern)):
        return collection
    return [key for key in only or (pattern,) if key in collection]


async def select_page(
    clock: IReactorTime,
    collection: Iterable[Any],
    predicate: Callable[[str], bool],
    after: str,
    limit: int,
    rank: Callable[[str], int] | None = None,
    names_of: Callable[[Sequence[Any]], Sequence[str]] = lambda keys: keys,
) -> tuple[list[str], str]:
    """Return a page of names and the next cursor, which is "" on the last page.

    ``names_of`` converts the keys in ``collection`` to names. The page holds the first ``limit`` names that satisfy
    ``predicate`` and follow the cursor ``after``. Names are sorted alphabetically, or by descending ``rank`` if it is
    given. A cursor stays valid when names are added or removed.
    """
    keys = list(collection)
    cursor = decode_cursor(after, rank is not None)
    best: list[SortKey] = []  # one more than fits on the page, to tell whether another page follows
    for start in range(0, len(keys), SCAN_BATCH_SIZE):
        if start:
            await deferLater(clock, 0)

        names = names_of(keys[start : start + SCAN_BATCH_SIZE])
        cutoff = best[limit] if len(best) > limit else None
        candidates = _sort_keys_between(names, rank, cursor, cutoff)
        accepted = [sort_key for sort_key in candidates if predicate(sort_key[1])]
        if accepted:
            best = sorted([*best, *accepted])[: limit + 1]

    page_names = [name for _, name in best[:limit]]
    if len(best) <= limit:
        return page_names, ""
    return page_names, encode_cursor(best[limit - 1], page_names[-1], rank is not None)


def _sort_keys_between(
    names: Sequence[str], rank: Callable[[str], int] | None, low: SortKey, high: SortKey | None
) -> list[SortKey]:
    """Return the sort keys of the names that sort after ``low`` and, unless it is None, before ``high``."""
    if rank is not None:
        sort_keys = [(-rank(name), name) for name in names]
        if high is None:
            return [sort_key for sort_key in sort_keys if low < sort_key]
        return [sort_key for sort_key in sort_keys if high > sort_key > low]

    # Without ranks, comparing the names directly saves building a key for each of them.
    _, low_name = low
    if high is None:
        return [(0, name) for name in names if low_name < name]
    _, high_name = high
    return [(0, name) for name in names if low_name < name < high_name]


def encode_cursor(rank_key: SortKey, name: str, ranked: bool) -> str:
    """Encode a cursor, such as ``room.1``, or ``5 room.1`` for a ranked list."""
    return f"{-rank_key[0]} {name}" if ranked else name


def decode_cursor(after: str, ranked: bool, tie_breaker: Callable[[str], Any] = str) -> SortKey:
    """Decode a cursor into a sort key.

    A malformed cursor is treated as having rank 0. ``tie_breaker`` converts a name to the value that orders rows of
    equal rank.
    """
    if not ranked:
        return 0, tie_breaker(after)
    if not after:
        return -WHOLE_MAX, tie_breaker("")

    rank, _, name = after.partition(" ")
    if rank.isascii() and rank.isdecimal() and len(rank) <= _RANK_DIGITS_MAX:
        return -int(rank), tie_breaker(name)
    return 0, tie_breaker(after)
