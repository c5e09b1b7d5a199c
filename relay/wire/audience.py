"""Serializable filters that restrict a publication to some subscribers, on any node of the cluster."""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, Protocol

import msgspec

SESSION: Final = 1
"""Match on the session ID, converted to an integer by ``number_of``."""
USER: Final = 2
"""Match on the user name, or on the generated name of an anonymous session (``authid_of``)."""
KNOWN: Final = 3
"""Stored by relay 1.1: a last value can match on whether the session is logged in (True) or anonymous (False).

This is derived from the default roles, ``user`` and ``anonymous``. A session with any other role matches neither value.
"""
ROLE: Final = 4
"""Match on the role."""


class HasIdentity(Protocol):
    """The part of a session's identity that audience filters use."""

    @property
    def known_as(self) -> str:
        """The session's role. If none was assigned, it is ``user`` after a login and ``anonymous`` otherwise."""

    @property
    def dropped_user(self) -> str:
        """The name that the client has dropped with an empty ``bind``, if any."""


class Subscriber(Protocol):
    """The part of a session that audience filters use."""

    id: str
    user: str

    @property
    def identity(self) -> HasIdentity:
        """The session's authenticated identity."""


def number_of(text: str) -> int:
    """Hash a string ID to an integer from 1 to 2^53, for protocols that have only numeric IDs."""
    digest = blake2b(text.encode(), digest_size=7).digest()
    number = int.from_bytes(digest) >> 3  # Keep 53 of the 56 bits.
    return number or 1


def authid_of(user: str, session_id: str) -> str:
    """Return the name by which WAMP clients know a session: its user, or a generated name if it is anonymous."""
    return user or f"anonymous-{number_of(session_id):x}"


_IS_LOGGED_IN_BY_ROLE: Final = {"user": True, "anonymous": False}


class AudienceList(msgspec.Struct, array_like=True, frozen=True):
    """An allow list or deny list for one attribute of a session.

    Attributes:
        what: The attribute to check: ``SESSION``, ``USER``, ``KNOWN`` or ``ROLE``.
        wanted: True for an allow list, and False for a deny list.
        values: The values that are allowed or denied.
    """

    what: int
    wanted: bool
    values: frozenset[int | str | bool]

    def has(self, session: Subscriber) -> bool:
        """Return whether ``session`` passes this list.

        If the list came from a newer node and names an unknown attribute, no session passes.
        """
        if self.what == SESSION:
            is_listed = number_of(session.id) in self.values
        elif self.what == USER:
            is_listed = session.user in self.values or authid_of(session.user, session.id) in self.values
            if not self.wanted and not session.user:
                is_listed |= session.identity.dropped_user in self.values
        elif self.what == KNOWN:
            is_listed = _IS_LOGGED_IN_BY_ROLE.get(session.identity.known_as) in self.values
        elif self.what == ROLE:
            is_listed = session.identity.known_as in self.values
        else:
            return False
        return is_listed is self.wanted


class Audience(msgspec.Struct, array_like=True, frozen=True):
    """Selects the sessions that pass every list in ``lists``. A message carries it in its ``AUDIENCE`` field."""

    lists: tuple[AudienceList, ...]

    def __call__(self, session: Subscriber) -> bool:
        """Return whether ``session`` should receive the publication."""
        return all(audience_list.has(session) for audience_list in self.lists)


UNRESTRICTED: Final = (None, Audience(lists=()))
"""The values of the ``AUDIENCE`` field that select everybody. The second only keeps a publication out of a history."""
