"""Checks the requests that present a job's handle, and passes them to the leader of the job's queue.

A handle is the only right that a client needs, within its own realm. The leader compares it with the job, and answers
``gone`` for a wrong one. Only the digest of its key travels there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
from twisted.internet.defer import Deferred

from relay import errors
from relay.core.queues._job_commands import JobCommand
from relay.core.queues.tracking.followers import LogPosition
from relay.core.queues.tracking.forwarding import WAITING_LOAD_MAX, Forwarder, owners_of
from relay.core.queues.tracking.idle_jobs import IdleJob, ParkedRequest
from relay.core.queues.tracking.labels import require_shared_queues
from relay.core.queues.tracking.parking import Parking
from relay.wire import kinds
from relay.wire.handshake import read
from relay.wire.job_tracking import WAIT_S_MAX, JobHandle, handle_digest
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queues import Queues
    from relay.core.sessions.session import Session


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


class _StatusVersion(msgspec.Struct):
    version: str


class HandleRequests:
    """Serves the holders of handles."""

    def __init__(self, hub: Hub, queues: Queues) -> None:
        self._hub = hub
        self._forwarder = Forwarder(hub, queues)
        self._parking = Parking(hub, self._forwarder, self._resume)

    def handle(self, session: Session, message: Message) -> None:
        """Start the request in ``message``, and reply when the leader has. Raises ``RelayError``."""
        request = read(message, HandleRequest)
        wait_s = min(request.wait_s, WAIT_S_MAX)
        if request.op == "status" and self._parking.try_park(session, message, request.handle, request.version, wait_s):
            return

        handle = JobHandle.parse(request.handle)
        require_shared_queues(self._hub.stores)
        if self._forwarder.counts.load_of(*owners_of(session)) >= 1:
            raise errors.Full("too many requests about tracked jobs are pending (queue_limits.pending_max); try again")
        Deferred.fromCoroutine(self._forward(session, message, request, handle, wait_s))

    def _resume(self, parked: ParkedRequest) -> None:
        request = read(parked.message, HandleRequest)
        handle = JobHandle.parse(request.handle)
        wait_s = max(0.0, parked.deadline_s - self._hub.clock.seconds())
        Deferred.fromCoroutine(self._forward(parked.session, parked.message, request, handle, wait_s))

    async def _forward(
        self, session: Session, message: Message, request: HandleRequest, handle: JobHandle, wait_s: float
    ) -> None:
        realm = session.realm.name
        client, user = owners_of(session)
        may_wait = self._forwarder.counts.load_of(client, user) < WAITING_LOAD_MAX
        command = JobCommand(
            op="status" if request.op == "status" else "cancel_tracked",
            offset=handle.offset,
            key_digest=handle_digest(handle.key, handle.queue),
            version=request.version,
            wait_s=wait_s if may_wait else 0.0,
            running=request.running,
        )
        try:
            reply = await self._forwarder.ask_leader(client, user, realm, handle.queue, command)
        except errors.RelayError as error:
            self._hub.send_error(session, message, error)
            return

        epoch = reply.get(kinds.EPOCH)
        if epoch:
            job = IdleJob(request.handle, read(reply, _StatusVersion).version, reply.body)
            self._parking.jobs.remember(realm, handle, job, LogPosition(epoch, reply.get(kinds.OFFSET, 0)))
        if message.seq:
            session.send(Message(kinds.REPLY, body=reply.body, codec=reply.codec, seq=message.seq))
