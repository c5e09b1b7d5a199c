"""Checks the requests that present a job's handle, and passes them to the leader of the job's queue.

A handle is the only right that a client needs, within its own realm. The leader compares it with the job, and answers
``gone`` for a wrong one. Only the digest of its key travels there.

These requests share ``queue_limits.pending_max`` with acknowledgements and new jobs, so they may use only half of it.
When half of that is in use, they no longer wait for a change, and followers poll instead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec
from twisted.internet.defer import Deferred

from relay import errors
from relay.config.auth import EVERYTHING
from relay.core.permissions import Permissions
from relay.core.queues._job_commands import JobCommand
from relay.core.queues.admin import UNKNOWN_COMMAND
from relay.core.queues.tracking.labels import require_shared_queues
from relay.core.sessions.internal_session import SEQ, InternalSession, helper_identity
from relay.wire import kinds
from relay.wire.handshake import read, write
from relay.wire.job_tracking import WAIT_S_MAX, JobHandle, handle_digest
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

SESSION_SHARE: Final = 0.1
"""The part of a node's limit on these requests that one session may use, or all that share a budget."""
USER_SHARE: Final = 0.9
"""The part that the sessions of a user without a budget may use. It is large, because that may be a back end."""

_ALL_QUEUES: Final = Permissions(EVERYTHING)


class HandleRequest(msgspec.Struct, frozen=True):
    """The body of a ``queue`` frame that is named ``$job``.

    Attributes:
        version: For ``status``, that of the last reply. The request waits up to ``wait_s`` for a different status.
        running: For ``cancel``, whether to cancel a running job too.
    """

    op: Literal["status", "cancel"]
    handle: str
    version: Annotated[str, msgspec.Meta(max_length=64)] = ""
    wait_s: Annotated[float, msgspec.Meta(ge=0)] = WAIT_S_MAX
    running: bool = True


class HandleRequests:
    """Serves the holders of handles. ``dispatch`` passes a queue frame to the queue's leader."""

    def __init__(self, hub: Hub, dispatch: Callable[[Session, Message], None]) -> None:
        self._hub = hub
        self._dispatch = dispatch
        self._pending_count = 0
        self._pending_by_client: Counter[Hashable] = Counter()
        self._pending_by_user: Counter[Hashable] = Counter()

    def handle(self, session: Session, message: Message) -> None:
        """Start the request in ``message``, and reply when the leader has. Raises ``RelayError``."""
        request = read(message, HandleRequest)
        handle = JobHandle.parse(request.handle)
        require_shared_queues(self._hub.stores)
        load = self._load_of(session)
        if load >= 1 or self._pending_by_user[_user_of(session)] >= USER_SHARE * self._limit:
            raise errors.Full("too many requests about tracked jobs are pending (queue_limits.pending_max); try again")

        # An earlier version has neither of these commands, so it cannot run one without checking the handle.
        command = JobCommand(
            op="status" if request.op == "status" else "cancel_tracked",
            offset=handle.offset,
            key_digest=handle_digest(handle.key, handle.queue),
            version=request.version,
            wait_s=min(request.wait_s, WAIT_S_MAX) if load < 0.5 else 0.0,
            running=request.running,
        )
        frame = write(kinds.QUEUE_KIND, command, SEQ, handle.queue)
        Deferred.fromCoroutine(self._forward(session, message, frame))

    @property
    def _limit(self) -> float:
        return self._hub.config.queue_limits.pending_max / 2

    def _load_of(self, session: Session) -> float:
        """Return the used fraction of the node's limit or of the session's, whichever is larger."""
        own_count = self._pending_by_client[session.budget_owner or session]
        return max(self._pending_count, own_count / SESSION_SHARE) / self._limit

    async def _forward(self, session: Session, message: Message, frame: Message) -> None:
        realm = session.realm.name
        self._pending_count += 1
        try:
            with (
                _counted(self._pending_by_client, session.budget_owner or session),
                _counted(self._pending_by_user, _user_of(session)),
            ):
                reply = await self._ask_leader(realm, frame)
        except errors.RelayError as error:
            self._hub.send_error(session, message, error)
        else:
            if message.seq:
                session.send(Message(kinds.REPLY, body=reply.body, codec=reply.codec, seq=message.seq))
        finally:
            self._pending_count -= 1

    async def _ask_leader(self, realm: str, frame: Message) -> Message:
        helper = InternalSession(self._hub, helper_identity(realm, _ALL_QUEUES))
        try:
            reply = helper.request(self._dispatch, frame)
            return reply if isinstance(reply, Message) else await reply
        except errors.Unavailable as error:
            error.temporary = True  # A store's error may be final for one leader, but a follower can ask the next.
            raise
        except errors.BadBody as error:
            if not str(error).startswith(UNKNOWN_COMMAND):
                raise
            raise errors.Unavailable(
                f"the node that leads queue {frame.name} runs a version of relay before 0.7; finish the upgrade first"
            ) from None


def _user_of(session: Session) -> Hashable:
    """Return the key that the sessions of one user share. A session without a user stands for itself."""
    user = session.identity.owner
    return (session.realm.name, user) if user else session


@contextmanager
def _counted(counts: Counter[Hashable], key: Hashable) -> Iterator[None]:
    counts[key] += 1
    try:
        yield
    finally:
        counts[key] -= 1
        if not counts[key]:
            del counts[key]
