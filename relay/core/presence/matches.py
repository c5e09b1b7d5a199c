"""Lists the occupied channels that match a pattern, in a size that one message between nodes can carry."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec

from relay.core.authorization import pattern_reaches
from relay.wire.handshake import Members
from relay.wire.names import is_pattern, matches

if TYPE_CHECKING:
    from relay.core.presence.members import Presence
    from relay.core.realm import Realm

MatchingChannels = dict[str, Members]
"""The members of each occupied channel."""
LISTED_BYTES_MAX: Final = 131_072
"""The limit on the size of the member lists, and on that of the names. Further channels have only a count."""
CHANNEL_OVERHEAD_BYTES: Final = 32


def list_matches(
    presence: Presence,
    realm: Realm,
    pattern: str,
    remote_names: Collection[str] = (),
    remote_members: Callable[[str], Sequence[Members]] = lambda name: (),
) -> MatchingChannels | None:
    """Return the occupied channels that match ``pattern``, or None if there are too many.

    Args:
        remote_names: The channels that count as occupied because of other nodes.
        remote_members: Returns a channel's known members on other nodes.
    """
    prefix = pattern.partition("*")[0]
    names = chain(realm.channels, presence.absences.channels(realm.name), remote_names)
    candidates = dict.fromkeys(name for name in names if name.startswith(prefix))

    channels: MatchingChannels = {}
    name_bytes = member_bytes = 0
    for name in candidates:
        is_match = not is_pattern(name) and matches(pattern, name) and pattern_reaches(pattern, name)
        if not is_match or not presence.is_enabled(name):
            continue
        listing = presence.members(realm, name, member_bytes < LISTED_BYTES_MAX, remote_members(name))
        if not listing.count and name not in remote_names:
            continue

        name_bytes += len(name) + CHANNEL_OVERHEAD_BYTES
        if name_bytes > LISTED_BYTES_MAX:
            return None
        member_bytes += len(msgspec.json.encode(listing.members))
        channels[name] = listing if member_bytes <= LISTED_BYTES_MAX else Members(listing.count)
    return channels
