"""Passes commands about tracked jobs to the leaders of their queues, and counts those that are pending.

These commands share ``queue_limits.pending_max`` with acknowledgements and new jobs, so they may use only half of it.
When half of that is in use, they no longer wait for a change, and followers poll instead.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.config.auth import EVERYTHING
from relay.core.permissions import Permissions
from relay.core.sessions.internal_session import SEQ, InternalSession, helper_identity
from relay.wire import kinds
from relay.wire.handshake import write
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues._job_commands import JobCommand
    from relay.core.queues.queues import Queues
    from relay.core.sessions.session import Session

LIMIT_FACTOR: Final = 0.5
WAITING_LOAD_MAX: Final = 0.5
SESSION_SHARE: Final = 0.1
"""The part of a node's limit on these requests that one session may use, or all that share a budget."""
USER_SHARE: Final = 0.9
"""The part that the sessions of a user without a budget may use. It is large, because that may be a back end."""

_ALL_QUEUES: Final = Permissions(EVERYTHING)


def owners_of(session: Session) -> tuple[Hashable, Hashable]:
    """Return the client and the user whose shares a session uses. A session without a user stands for itself."""
    user = session.identity.owner
    return session.budget_owner or session, (session.realm.name, user) if user else session


class RequestCounts:
    """Counts requests by client and by user, against ``limit_factor`` times ``queue_limits.pending_max``."""

    def __init__(self, hub: Hub, limit_factor: float) -> None:
        self._hub = hub
        self._limit_factor = limit_factor
        self.total = 0
        self.by_client: dict[Hashable, int] = {}
        self.by_user: dict[Hashable, int] = {}

    @property
    def limit(self) -> float:
        """The most requests of all clients together."""
        return self._hub.config.queue_limits.pending_max * self._limit_factor

    def load_of(self, client: Hashable, user: Hashable) -> float:
        """Return the used fraction of the limit or of the client's share, or 1 if the user's share is used up."""
        limit = self.limit
        if self.by_user.get(user, 0) >= USER_SHARE * limit:
            return 1.0
        return max(self.total, self.by_client.get(client, 0) / SESSION_SHARE) / limit

    def add(self, client: Hashable, user: Hashable) -> None:
        """Count a request."""
        self.total += 1
        self.by_client[client] = self.by_client.get(client, 0) + 1
        self.by_user[user] = self.by_user.get(user, 0) + 1

    def remove(self, client: Hashable, user: Hashable) -> None:
        """Stop counting a request."""
        self.total -= 1
        _decrement(self.by_client, client)
        _decrement(self.by_user, user)


def _decrement(counts: dict[Hashable, int], key: Hashable) -> None:
    if counts[key] == 1:
        del counts[key]
    else:
        counts[key] -= 1


class Forwarder:
    """Sends commands in the node's own name."""

    def __init__(self, hub: Hub, queues: Queues) -> None:
        self._hub = hub
        self._queues = queues
        self.counts = RequestCounts(hub, LIMIT_FACTOR)

    async def ask_leader(
        self, client: Hashable, user: Hashable, realm: str, queue: str, command: JobCommand
    ) -> Message:
        """Return the leader's reply to a command, which counts for a client and a user. Raises ``RelayError``."""
        queues = self._queues
        self.counts.add(client, user)
        try:
            # Only a frame can be routed, buffered during start-up, or shown in a trace.
            if queues.proxy is None and queues.opened and self._hub.on_accepted is None:
                return await queues.admin.run_job_command(realm, queue, command)
            helper = InternalSession(self._hub, helper_identity(realm, _ALL_QUEUES))
            reply = helper.request(queues.handle, write(kinds.QUEUE_KIND, command, SEQ, queue))
            return reply if isinstance(reply, Message) else await reply
        except errors.Unavailable as error:
            error.temporary = True  # A store's error may be final for one leader, but a follower can ask the next.
            raise
        finally:
            self.counts.remove(client, user)
