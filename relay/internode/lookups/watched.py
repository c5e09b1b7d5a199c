"""Remembers what local watchers were last told about users and channels, so that only real errors are corrected."""

from __future__ import annotations

from typing import Final

from relay.core.authorization import USER_CHANNEL_PREFIX
from relay.internode.interest import USER, Key
from relay.internode.lookups.hosts import key_of_channel
from relay.internode.remote_presence import RemotePresence

CHANNELS_MAX: Final = 1_000_000


class WatchedOccupancy:
    """The status of the watched users, and the occupied channels that match a watched pattern."""

    def __init__(self, presence: RemotePresence) -> None:
        self._presence = presence
        self._watched_users: set[Key] = set()
        self._statuses: dict[Key, bool | None] = {}
        """Whether each user is shown as online, or None if the watchers were told different things."""
        self._occupied_channels: set[Key] = set()

    def names(self) -> set[Key]:
        """Return the names about which a watcher may have been told something."""
        return self._watched_users | self._occupied_channels

    def occupied_channels(self, realm: str) -> set[str]:
        """Return a realm's channels that were last reported as occupied."""
        return {name for _, realm_name, name in self._occupied_channels if realm_name == realm}

    def channel_changed(self, realm: str, name: str, is_subscribed: bool) -> None:
        """Take note of a channel's first or last subscriber, if it is the channel of a user's status."""
        if not name.startswith(USER_CHANNEL_PREFIX):
            return
        key = key_of_channel(realm, name)
        if is_subscribed:
            self._watched_users.add(key)
        else:
            self._watched_users.discard(key)
            self._statuses.pop(key, None)

    def forget_unwatched_channels(self) -> None:
        """Drop the channels that no watched pattern matches any more."""
        self._occupied_channels = set(filter(self.is_watched, self._occupied_channels))

    def is_watched(self, key: Key) -> bool:
        """Return whether any local client receives a name's changes of occupancy."""
        kind, realm, name = key
        return key in self._watched_users if kind == USER else self._presence.is_watched_by_pattern(realm, name)

    def is_shown_as(self, key: Key, *, is_occupied: bool) -> bool:
        """Return whether all watchers of a name have this state."""
        kind, _, _ = key
        shown = self._statuses.get(key) if kind == USER else key in self._occupied_channels
        return shown == is_occupied

    def record_event(self, key: Key, *, is_occupied: bool) -> None:
        """Record what all watchers of a name are being told."""
        if key in self._watched_users:
            self._statuses[key] = is_occupied
        elif not is_occupied:
            self._occupied_channels.discard(key)
        elif self.is_watched(key) and len(self._occupied_channels) < CHANNELS_MAX:
            self._occupied_channels.add(key)

    def record_reply(self, key: Key, *, is_online: bool) -> None:
        """Record what one client, which may be a new watcher, is being told about a user."""
        if key in self._watched_users:
            is_consistent = self._statuses.get(key, is_online) == is_online
            self._statuses[key] = is_online if is_consistent else None
