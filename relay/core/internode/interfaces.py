"""Internal interfaces through which the core and the services coordinate with other processes."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, Protocol

from twisted.internet.defer import Deferred

from relay.interfaces import ISharedTables
from relay.util.node_ids import NodeId, NodeMask

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

NO_DEADLINE: Final = math.inf
"""The timeout of a request that waits until it is answered or its receiver is lost. Say why wherever you pass it.

A process on another node drops a response while it takes the caller for lost, which the caller may never notice. So if
the handler there can wait, the caller needs a timer of its own.
"""

PeerCallback = Callable[[NodeId], object]


class MigratingService(Protocol):
    """A service whose state for a session follows that session to another node or worker."""

    def has_session(self, session: Session) -> bool:
        """Return whether the service currently exchanges messages about a session with other nodes."""

    def export_session(self, session: Session) -> bytes:
        """Remove the state of a departing session, and return it in serialized form, or b"" if there is none."""

    def import_session(self, session: Session, state: bytes) -> None:
        """Restore the state of a session that has arrived. Its client has not been welcomed yet."""


class PeerRequests(Protocol):
    """Sends requests and notifications to other processes, and serves theirs.

    They share the links with clients' messages, so all of these arrive in the order in which they were sent.

    ``Hub.peer_requests`` reaches every process of every node, by its number on the links. ``WorkerLinkService.rpc``
    reaches only this node's workers, by their numbers from 0, and has its own method names. It buffers what is sent to
    a worker that has no link yet, and its default timeout is ``NO_DEADLINE``.
    """

    node: NodeId
    """This process's number."""

    @property
    def timeout_s(self) -> float:
        """How long a request waits for its response by default."""

    def register(self, method: str, content_type: Any, handler: Callable[[Any], object]) -> None:
        """Serve ``method``. The handler receives the content, and returns a result, a Deferred or a coroutine.

        A handler that does not wait is answered before the next record on the link is read. If a handler raises a
        ``RelayError``, the request fails with it. Any other exception is logged, and becomes an ``InternalError``.
        """

    def register_with_sender(self, method: str, content_type: Any, handler: Callable[[NodeId, Any], object]) -> None:
        """Like ``register``, but the handler receives the sender's number before the content."""

    def peers(self, node_mask: NodeMask = -1) -> list[NodeId]:
        """Return the linked processes that have introduced themselves."""

    def is_linked(self, node: NodeId) -> bool:
        """Return whether a request to another process would be sent now, instead of failing or being buffered."""

    def observe_peers(self, *, on_ready: PeerCallback | None = None, on_lost: PeerCallback | None = None) -> None:
        """Call ``on_ready`` whenever a process appears or returns, and ``on_lost`` whenever one is lost.

        A process that is ready can answer requests. When one is lost, the requests to it have already failed.
        """

    def call(
        self, node: NodeId, method: str, content: object, result_type: Any, timeout_s: float | None = None
    ) -> Deferred[Any]:
        """Send one request, possibly to this process.

        It fails with ``Unavailable`` if the process is lost or does not respond in time. The error's ``outcome`` is
        ``not_done`` if the request was never sent, and otherwise ``unknown``. Cancelling only discards the response.
        """

    def call_each(
        self, nodes: Iterable[NodeId], method: str, content: object, result_type: Any, timeout_s: float | None = None
    ) -> Deferred[list[Any]]:
        """Send a request to several processes, and return the result or the ``RelayError`` of each."""

    def notify(self, node: NodeId, method: str, content: object) -> None:
        """Run a handler in another process without a response. The sender does not learn whether it arrived."""

    def notify_all(self, method: str, content: object) -> None:
        """Notify all other processes."""


class HistoryGaps(Protocol):
    """Knows when this node's own copies of the histories may have missed publications from other nodes."""

    def complete_since_ms(self) -> int:
        """Return the Unix time after which no publication is known to have been missed."""

    def check_links(self, done: Callable[[], object]) -> None:
        """Call ``done`` when all earlier publications of the peers have either arrived or been recorded as a gap."""


class Reachability(Protocol):
    """Knows whether a message that is not stored can reach the clients of all other processes."""

    reunion_count: int
    """How often a peer has become reachable since this process first lost one."""
    unreachable_count: int
    """The result of ``count_unreachable`` at the latest ``poll`` or change of a link, for the per-message path."""
    has_published: bool
    """Set by the core. A peer that links afterwards may have missed a publication."""
    has_bypassed_history: bool
    """Set by the core once it has published an event that the history of its channel does not store."""

    def count_unreachable(self) -> int:
        """Return how many processes may have clients that a message would miss. It is at least 1 if that is unknown."""

    def is_cut_off(self) -> bool:
        """Return whether this process has lost the server or the majority through which it knows its peers."""

    def require_all(self) -> int:
        """Raise ``Unavailable`` unless a message can reach all processes now. Return a mark for ``confirm``."""

    async def confirm(self, mark: int) -> None:
        """Wait until all messages since ``mark`` have arrived. Raise ``Unavailable`` if some may have been lost."""

    def poll(self) -> None:
        """Forget the peers that have been lost for long enough, and tell the others of gaps. Call it once a second."""

    def announce_uncounted(self) -> None:
        """Tell the peers, once, that a crash of this process can lose publications that it has acknowledged."""

    def announce_departure(self) -> Deferred[None]:
        """Tell the peers that this process is stopping, and has no more clients."""


class ISynchronizedTables(ISharedTables):
    """Shared tables whose changes a process can wait for."""

    def put(table: str, name: str, value: bytes | None) -> Awaitable[None]:
        """Store a row, or delete it if ``value`` is None, and wait until that is committed. Raises ``RelayError``."""

    def synchronize() -> Awaitable[None]:
        """Wait until every committed change has taken effect in this process. Raises ``RelayError``."""


def row_digest(name: str) -> str:
    """Return the hash that identifies a row within its shared table. This is part of the stored format."""
    return blake2b(name.encode(), digest_size=16).hexdigest()
