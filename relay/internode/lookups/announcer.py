"""Lists this process's users and channels in the shared table, and announces the rest of its interest to all peers."""

from __future__ import annotations

from collections.abc import Callable

from relay.core.authorization import USER_CHANNEL_PREFIX
from relay.internode.interest import (
    CHANNEL,
    HERE,
    OCCUPIED,
    PROCESS_KEY,
    SESSION,
    UNLISTED,
    USER,
    WATCHED,
    Key,
    LocalInterest,
)
from relay.internode.interest_announcer import InterestAnnouncer
from relay.internode.lookups.hosts import channel_of_key, key_of_channel
from relay.internode.lookups.rounds import LookupRounds
from relay.internode.peers import PeerNodes
from relay.util.timer_wheel import TimerWheel
from relay.wire.names import GROUP_PREFIX, is_pattern


class ListingAnnouncer(InterestAnnouncer):
    """Divides this process's interest between the table and the announcements.

    Attributes:
        listed_flags: What the table should have for this process.
        channel_observers: Functions to call with the arguments of ``channel_interest``.
    """

    def __init__(self, peers: PeerNodes, interest: LocalInterest, wheel: TimerWheel, rounds: LookupRounds) -> None:
        super().__init__(peers, interest, wheel)
        self.listed_flags: dict[Key, int] = {}
        self.channel_observers: list[Callable[[str, str, bool], object]] = []
        self._rounds = rounds
        self._announced_sessions: dict[Key, None] = {}
        self._is_unlisted = False
        self._announces_all_names = False

    def channel_interest(self, realm: str, name: str, interested: bool) -> None:
        """Record that a channel or pattern got its first subscriber, or lost its last."""
        flag = WATCHED if name.startswith(USER_CHANNEL_PREFIX) else HERE
        self.set((CHANNEL, realm, name), flag, interested)
        for observer in self.channel_observers:
            observer(realm, name, interested)

    def set(self, key: Key, bit: int, present: bool) -> None:
        """Set or clear a flag, in the table if ``key`` is a single user, channel or session."""
        kind, realm, name = key
        if kind == CHANNEL and not is_pattern(name) and not name.startswith(GROUP_PREFIX):
            key = key_of_channel(realm, name)
        elif kind not in (USER, SESSION):
            super().set(key, bit, present)
            return

        old_flags = self.listed_flags.get(key, 0)
        flags = old_flags | bit if present else old_flags & ~bit
        if flags == old_flags:
            return
        if flags:
            self.listed_flags[key] = flags
        else:
            del self.listed_flags[key]
        self._rounds.write(key, flags)
        if self._announces_all_names:
            self._announce_name(key, flags)

    def when_acked(self, function: Callable[[], object], is_patient: bool = False) -> None:
        """Call ``function`` once the names are written and all peers have acknowledged the announcements."""
        wait_for_peers = super().when_acked
        self._rounds.when_finished(lambda: wait_for_peers(function, is_patient))

    def when_listed(self, function: Callable[[], object], is_patient: bool = False) -> None:
        """Call ``function`` once all peers can find this process's current users and channels."""
        self._rounds.when_finished(lambda: self.confirm_writes(function, is_patient))

    def confirm_writes(self, function: Callable[[], object], is_patient: bool = False) -> None:
        """Like ``when_listed``, for the callback of a round. It waits only if the table alone does not suffice."""
        if self._is_unlisted or self._announces_all_names:
            super().when_acked(function, is_patient)
        else:
            function()

    def update_unlisted(self) -> None:
        """Ask the peers for all messages while the table may lack some of this process's names."""
        is_unlisted = not self._rounds.is_listed
        if is_unlisted != self._is_unlisted:
            self._is_unlisted = is_unlisted
            self.set(PROCESS_KEY, UNLISTED, is_unlisted)

    def announce_all_names(self, is_needed: bool) -> None:
        """Start or stop announcing the listed names too, for peers that do not use the table."""
        if is_needed != self._announces_all_names:
            self._announces_all_names = is_needed
            for key, flags in self.listed_flags.items():
                self._announce_name(key, flags if is_needed else 0)

    def announce_session(self, key: Key, *, is_announced: bool) -> None:
        """Start or stop announcing a session in addition to listing it."""
        if is_announced:
            self._announced_sessions[key] = None
        else:
            self._announced_sessions.pop(key, None)
        self._announce_name(key, self.listed_flags.get(key, 0) if self._announces_all_names else 0)

    def _announce_name(self, key: Key, flags: int) -> None:
        kind, realm, _ = key
        if kind == USER:
            self._interest.put(key, flags & HERE)
            self._interest.put((CHANNEL, realm, channel_of_key(key)), flags & OCCUPIED)
        elif key in self._announced_sessions:
            self._interest.put(key, HERE)
        else:
            self._interest.put(key, flags)
        self._peers.batcher.flush_later()
