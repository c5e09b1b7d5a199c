"""Whom of the subscribers a publication is for, in a form that other nodes of the cluster can be told."""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, Protocol

import msgspec

SESSION: Final = 1
"""Lists ``number_of`` its id."""
USER: Final = 2
"""Lists its user."""
KNOWN: Final = 3
"""Lists whether it has a user, of those without a role of their own."""
ROLE: Final = 4
"""Lists its role."""


class HasIdentity(Protocol):
    """Who a session speaks for."""

    @property
    def known_as(self) -> str:
        """Its role: ``user`` or ``anonymous``, where it has none of its own."""


class Subscriber(Protocol):
    """The core's session."""

    id: str
    user: str

    @property
    def identity(self) -> HasIdentity:
        """Who it speaks for."""


def number_of(text: str) -> int:
    """What stands for an id, 1 to 2^53, where a protocol has only numbers."""
    return int.from_bytes(blake2b(text.encode(), digest_size=7).digest()) >> 3 or 1


_COMMON: Final = {"user": True, "anonymous": False}


class AudienceList(msgspec.Struct, array_like=True, frozen=True):
    """The sessions whose ``what`` is among ``values``, or with ``wanted`` False the others."""

    what: int
    wanted: bool
    values: frozenset[int | str | bool]

    def has(self, session: Subscriber) -> bool:
        """Whether ``session`` is one of them. What only a newer node knows is nobody."""
        match self.what:
            case 1:
                return (number_of(session.id) in self.values) is self.wanted
            case 2:
                return (session.user in self.values) is self.wanted
            case 3:
                return (_COMMON.get(session.identity.known_as) in self.values) is self.wanted
            case 4:
                return (session.identity.known_as in self.values) is self.wanted
            case _:
                return False


class Audience(msgspec.Struct, array_like=True, frozen=True):
    """The value of the field ``AUDIENCE``: who is in all ``lists``."""

    lists: tuple[AudienceList, ...]

    def __call__(self, session: Subscriber) -> bool:
        """Whether ``session`` gets it."""
        return all(each.has(session) for each in self.lists)


# Former names, kept for compatibility.
Listed = AudienceList
Speaker = HasIdentity
