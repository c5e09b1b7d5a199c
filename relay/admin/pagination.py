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

SortKey = tuple[int, Any]
"""A row's sort key, which consists of its negated rank and its name.

The rank is the number by which a list is sorted, such as a subscriber count. Negating it puts the highest first.
"""


def name_filter(pattern: str, search: str) -> Callable[[str], bool]:
    """Return a predicate for names that match ``pattern`` and contain ``search``.

    The search ignores case. An empty ``pattern`` or ``search`` matches every name.
    """
    part = search.casefold()

    def fits(name: str) -> bool:
        return (not part or part in name.casefold()) and (not pattern or name == pattern or matches(pattern, name))

    return fits


def keys_to_scan(
    known: Collection[Any], pattern: str, only: Sequence[str] = (), key_of: Callable[[str], Any] = str
) -> Iterable[Any]:
    """Return the keys of ``known`` that have to be scanned.

    Normally, all keys are returned. If ``only`` lists specific names, or ``pattern`` has no wildcards, those names are
    looked up directly, which avoids a full scan.
    """
    if not only and (not pattern or is_pattern(pattern)):
        return known
    return [key for key in map(key_of, only or (pattern,)) if key in known]


async def page(
    clock: IReactorTime,
    known: Iterable[Any],
    fits: Callable[[str], bool],
    after: str,
    limit: int,
    rank: Callable[[str], int] | None = None,
    names_of: Callable[[Sequence[Any]], Sequence[str]] = lambda keys: keys,
) -> tuple[list[str], str]:
    """Return a page of names and the next cursor, which is "" on the last page.

    ``names_of`` converts the keys in ``known`` to names. The page holds the first ``limit`` names that satisfy ``fits``
    and follow the cursor ``after``. Names are sorted alphabetically, or by descending ``rank`` if it is given. A cursor
    stays valid when names are added or removed.
    """
    keys = list(known)
    last = decode_cursor(after, rank is not None)
    found: list[SortKey] = []
    for start in range(0, len(keys), SCAN_BATCH_SIZE):
        if start:
            await deferLater(clock, 0)
        names = names_of(keys[start : start + SCAN_BATCH_SIZE])
        full = found[limit] if len(found) > limit else None
        candidates: list[SortKey]
        if rank is not None:
            candidates = [
                rank_key for name in names if last < (rank_key := (-rank(name), name)) and (not full or rank_key < full)
            ]
        elif full is not None:
            end = full[1]
            candidates = [(0, name) for name in names if after < name < end]
        else:
            candidates = [(0, name) for name in names if after < name]
        more = [rank_key for rank_key in candidates if fits(rank_key[1])]
        if more:
            found = sorted([*found, *more])[: limit + 1]
    next_ = ""
    if len(found) > limit:
        rank_key = found[limit - 1]
        next_ = encode_cursor(rank_key, rank_key[1], rank is not None)
    return [name for _, name in found[:limit]], next_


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
    weight, _, name = after.partition(" ")
    ranks = weight.isascii() and weight.isdecimal() and len(weight) < 17
    return (-int(weight), tie_breaker(name)) if ranks else (0, tie_breaker(after))
