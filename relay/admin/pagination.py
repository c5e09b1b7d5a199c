"""Pages of long tables, made in steps between which others have their turn.

Of 100 000 names most are passed over by one comparison: they stand behind what was found already. Only the others are
searched, and looked up in the caller's permissions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from relay.config.types import WHOLE_MAX
from relay.wire.names import is_pattern, matches

LOOKED_AT_MAX: Final = 1000
"""Names that are looked at in one step: half a millisecond where all of them are searched."""

Place = tuple[int, Any]
"""What a page is sorted by: the rank, the largest first, then the name."""


def chosen(pattern: str, search: str) -> Callable[[str], bool]:
    """Whether a name belongs to ``pattern`` and contains ``search``, in capitals or not; '' admits all."""
    part = search.casefold()

    def fits(name: str) -> bool:
        return (not part or part in name.casefold()) and (not pattern or name == pattern or matches(pattern, name))

    return fits


def named(
    known: Collection[Any], pattern: str, only: Sequence[str] = (), key_of: Callable[[str], Any] = str
) -> Iterable[Any]:
    """Where to look for ``pattern``, or for the names of ``only``: one name is found at once, by its key."""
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
    """The first ``limit`` names that fit behind ``after``, and where the next page begins ('': there is none).

    By name, or those for which ``rank`` gives most first. It goes on where the last one ended, whatever came and went
    meanwhile.
    """
    keys = list(known)
    last = place_after(after, rank is not None)
    found: list[Place] = []
    for start in range(0, len(keys), LOOKED_AT_MAX):
        if start:
            await deferLater(clock, 0)
        names = names_of(keys[start : start + LOOKED_AT_MAX])
        full = found[limit] if len(found) > limit else None
        places: list[Place]
        if rank is not None:
            places = [place for name in names if last < (place := (-rank(name), name)) and (not full or place < full)]
        elif full is not None:
            end = full[1]
            places = [(0, name) for name in names if after < name < end]
        else:
            places = [(0, name) for name in names if after < name]
        more = [place for place in places if fits(place[1])]
        if more:
            found = sorted([*found, *more])[: limit + 1]
    next_ = ""
    if len(found) > limit:
        place = found[limit - 1]
        next_ = written(place, place[1], rank is not None)
    return [name for _, name in found[:limit]], next_


def written(place: Place, name: str, ranked: bool) -> str:
    """Where a page ended, for who asks for the next one: ``room.1``, by rank ``5 room.1``."""
    return f"{-place[0]} {name}" if ranked else name


def place_after(after: str, ranked: bool, tie: Callable[[str], Any] = str) -> Place:
    """The opposite. What is no such place is one behind all that have a rank. ``tie``: as in ``table.row.Pages``."""
    if not ranked:
        return 0, tie(after)
    if not after:
        return -WHOLE_MAX, tie("")
    weight, _, name = after.partition(" ")
    ranks = weight.isascii() and weight.isdecimal() and len(weight) < 17
    return (-int(weight), tie(name)) if ranks else (0, tie(after))
