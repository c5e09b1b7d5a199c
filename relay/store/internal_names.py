"""Recognizes the realms and queues that relay stores for itself, which summaries for operators leave out."""

from __future__ import annotations

from typing import Final

from relay.interfaces.records import END_LOG_PREFIX

INTERNAL_REALM_PREFIX: Final = "\x1f"
"""The first character of realms such as the journal's. No client can name such a realm."""
INTERNAL_QUEUE_PREFIXES: Final = ("$webhook.", "$bridge.", END_LOG_PREFIX)


def is_internal_realm(realm: str) -> bool:
    """Return whether everything in ``realm`` is relay's own data."""
    return realm.startswith(INTERNAL_REALM_PREFIX)


def is_internal_queue(realm: str, queue: str) -> bool:
    """Return whether a queue holds relay's own data, such as pending webhook events."""
    return is_internal_realm(realm) or queue.startswith(INTERNAL_QUEUE_PREFIXES)
