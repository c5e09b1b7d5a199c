"""Counts a user's sessions in other processes, for ``limits.sessions_per_user_max``.

Only the processes that have the user are asked, so a user's first login costs no request. A login announces its user
before it starts, so two simultaneous logins learn of each other's process. They are then ranked by a logical clock,
and each counts the earlier ones as sessions. A process that does not respond counts as having no sessions.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import attrs
import msgspec

from relay.core.realm_limits import count_clients
from relay.errors import RelayError
from relay.util.node_ids import NodeId
from relay.wire.internode import USER, Target

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests

COUNT_SESSIONS: Final = "sessions.count"

HoldUser = Callable[[str, str], Callable[[], None]]
"""Keeps a realm's user announced to the other processes, until the function that it returns is called."""


class RankedLogin(msgspec.Struct, frozen=True, array_like=True):
    """A login that is not decided yet. ``rank`` holds its logical time in microseconds, and its process."""

    realm: str
    user: str
    device: str
    rank: tuple[int, NodeId]


@attrs.define(eq=False)
class _LoginState:
    login: RankedLogin
    announce: Callable[[Callable[[RelayError | None], None]], object]
    done: Callable[[RelayError | None, int], object]
    asked_nodes: frozenset[NodeId] = frozenset()
    remote_count: int = 0
    release_user: Callable[[], None] | None = None


class RemoteSessionCounts:
    """Tracks this process's pending logins, and exchanges counts with the other processes."""

    def __init__(self, hub: Hub, requests: PeerRequests, hold_user: HoldUser) -> None:
        self._hub = hub
        self._requests = requests
        self._hold_user = hold_user
        self._logical_time_us = 0
        self._pending_logins: dict[tuple[str, str], dict[RankedLogin, set[NodeId]]] = {}
        """The logins of each realm and user, in the order of their ranks, with the processes of rival logins."""
        requests.register(COUNT_SESSIONS, RankedLogin, self._count_for_peer)

    def count(
        self,
        realm: str,
        user: str,
        device: str,
        announce: Callable[[Callable[[RelayError | None], None]], object],
        done: Callable[[RelayError | None, int], object],
    ) -> None:
        """Count the user's sessions elsewhere and earlier logins, except for those of ``device``, which are replaced.

        Args:
            announce: Announces the login to the other processes, and then calls its argument with an error or None.
                It is repeated if that reveals the user in a process that has not been asked.
            done: Receives that error and the count. It must start or refuse the session before it returns.
        """
        self._logical_time_us = max(self._logical_time_us + 1, int(self._hub.unix_time() * 1e6))
        login = RankedLogin(realm, user, device, rank=(self._logical_time_us, self._requests.node))
        self._pending_logins.setdefault((realm, user), {})[login] = set()

        state = _LoginState(login, announce, done)
        if not self._ask_remaining_nodes(state):
            self._announce(state)

    def _announce(self, state: _LoginState) -> None:
        def announced(error: RelayError | None) -> None:
            if error is not None or not self._ask_remaining_nodes(state):
                self._finish(state, error)

        state.announce(announced)

    def _ask_remaining_nodes(self, state: _LoginState) -> bool:
        """Ask the processes that have the user and have not been asked. Return False if there are none."""
        login = state.login
        assert self._hub.remote_nodes is not None
        node_mask = self._hub.remote_nodes.find_known(login.realm, Target(USER, login.user))
        rivals = self._pending_logins[login.realm, login.user][login]
        nodes = sorted(rivals.union(self._requests.peers(node_mask)) - state.asked_nodes)
        if not nodes:
            return False

        def counted(counts: list[int | RelayError]) -> None:
            state.remote_count += sum(count for count in counts if isinstance(count, int))
            self._announce(state)

        if state.release_user is None:
            state.release_user = self._hold_user(login.realm, login.user)
        state.asked_nodes = state.asked_nodes.union(nodes)
        self._requests.call_each(nodes, COUNT_SESSIONS, login, int).addCallback(counted)
        return True

    def _finish(self, state: _LoginState, error: RelayError | None) -> None:
        login = state.login
        logins = self._pending_logins[login.realm, login.user]
        del logins[login]
        if not logins:
            del self._pending_logins[login.realm, login.user]

        try:
            state.done(error, state.remote_count + self._count_earlier_logins(login))
        finally:
            if state.release_user is not None:
                state.release_user()

    def _count_for_peer(self, login: RankedLogin) -> int:
        # Logins that begin here from now on rank later, so they count this one.
        time_us, node = login.rank
        self._logical_time_us = max(self._logical_time_us, time_us)
        # Where users are looked up, only the later of two simultaneous logins finds the other.
        for rivals in self._pending_logins.get((login.realm, login.user), {}).values():
            rivals.add(node)

        count = self._count_earlier_logins(login)
        realm = self._hub.realms.get(login.realm)
        if realm is not None:
            count += count_clients(realm.users.get(login.user, ()))
        if self._replaces_local_session(login):
            count -= 1
        return count

    def _count_earlier_logins(self, login: RankedLogin) -> int:
        count = 0
        for other in self._pending_logins.get((login.realm, login.user), ()):
            if other.rank >= login.rank:
                break
            is_same_device = bool(login.device) and other.device == login.device
            if not (is_same_device or self._replaces_local_session(other)):
                count += 1
        return count

    def _replaces_local_session(self, login: RankedLogin) -> bool:
        realm = self._hub.realms.get(login.realm)
        return bool(login.device) and realm is not None and (login.user, login.device) in realm.devices
