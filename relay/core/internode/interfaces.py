"""Internal interfaces through which the core and the services coordinate with other processes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Protocol

from twisted.internet.defer import Deferred

from relay.interfaces import ISharedTables
from relay.util.node_ids import NodeId, NodeMask

if TYPE_CHECKING:
    from relay.core.sessions.session import Session


class MigratingService(Protocol):
    """A service whose state for a session follows that session to another node or worker."""

    def has_session(self, session: Session) -> bool:
        """Return whether the service currently exchanges messages about a session with other nodes."""

    def export_session(self, session: Session) -> bytes:
        """Remove the state of a departing session, and return it in serialized form, or b"" if there is none."""

    def import_session(self, session: Session, state: bytes) -> None:
        """Restore the state of a session that has arrived. Its client has not been welcomed yet."""


class PeerRequests(Protocol):
    """Sends requests to the other nodes and workers. ``node`` is this process's number."""

    node: NodeId

    @property
    def timeout_s(self) -> float:
        """How long a request waits for its response by default."""

    def register(self, method: str, content_type: Any, handler: Callable[[Any], object]) -> None:
        """Serve ``method``. The handler receives the content, and returns a result, a Deferred or a coroutine."""

    def peers(self, node_mask: NodeMask = -1) -> list[NodeId]:
        """Return the linked processes that have introduced themselves."""

    def call(
        self, node: NodeId, method: str, content: object, result_type: Any, timeout_s: float | None = None
    ) -> Deferred[Any]:
        """Send one request. It fails with ``Unavailable`` if the process is lost or does not respond in time."""

    def call_each(self, nodes: Iterable[NodeId], method: str, content: object, result_type: Any) -> Deferred[list[Any]]:
        """Send a request to several processes, and return the result or the ``RelayError`` of each."""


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

    def count_unreachable(self) -> int:
        """Return how many processes may have clients that a message would miss. It is at least 1 if that is unknown."""

    def is_cut_off(self) -> bool:
        """Return whether this process has lost the server or the majority through which it knows its peers."""

    def require_all(self) -> int:
        """Raise ``Unavailable`` unless a message can reach all processes now. Return a mark for ``confirm``."""

    async def confirm(self, mark: int) -> None:
        """Wait until all messages since ``mark`` have arrived. Raise ``Unavailable`` if some may have been lost."""

    def poll(self) -> None:
        """Forget the peers that have been lost for long enough. Call this about once a second."""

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
