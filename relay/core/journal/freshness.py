"""Keeps a process with an outdated copy of the filters from acknowledging what a stored session would miss.

A process that is cut off does not learn of a topic's first stored subscriber, and would not write the topic to the
journal. Two rules close that gap:

- A subscription that needs a new row is confirmed once every process has the row, or after ``ROW_AGE_S``.
- A process that has lost a peer keeps asking the store whether its copy is current. After ``GRACE_S`` without an
  answer, it refuses the publications whose acknowledgements could not say ``unsure``.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay.dialects.registry import SPECS_BY_NAME
from relay.errors import RelayError, Unavailable
from relay.util.coroutines import start_coroutine
from relay.wire import kinds

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.journal.filters import Filter
    from relay.core.sessions.session import Session
    from relay.util.node_ids import NodeId
    from relay.wire.message import Message

log = Logger()

SYNCHRONIZE: Final = "journal.synchronize"
POLL_S: Final = 0.5
GRACE_S: Final = 5.0
"""It is longer than an election, so that the loss of a leader alone causes no refusals."""
ROW_AGE_S: Final = 12.0
"""It is longer than it takes to notice a silent link, plus ``GRACE_S``."""
CUT_OFF: Final = "this node cannot reach a majority of the cluster, or its Redis; try again, or use another node"


class FilterFreshness:
    """Applies both rules in one process.

    Attributes:
        is_enabled: Whether the sessions are in a shared store.
        is_in_doubt: Whether ``check_publication`` has to be called.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.is_enabled = False
        self.is_in_doubt = False
        self._current_at_s = 0.0
        self._new_rows: dict[Filter, float] = {}
        """The rows that other processes may lack, each with the time at which it arrived here."""
        self._is_asking_peers = False

    def serve(self, requests: PeerRequests) -> None:
        """Follow the links, and answer the other processes."""
        requests.register(SYNCHRONIZE, None, lambda _: start_coroutine(self._synchronize()))
        requests.observe_peers(on_ready=lambda node: None, on_lost=self._peer_lost)

    async def _synchronize(self) -> None:
        assert self._hub.shared_tables is not None
        await self._hub.shared_tables.synchronize()

    def _is_anybody_unreachable(self) -> bool:
        return self._hub.reachability is not None and self._hub.reachability.count_unreachable() > 0

    # --- the subscriber's side ----------------------------------------------------------------------------------------

    def row_added(self, row: Filter) -> None:
        """Note that a row has arrived."""
        self._new_rows[row] = self._hub.clock.seconds()

    def row_removed(self, row: Filter) -> None:
        """Forget a deleted row."""
        self._new_rows.pop(row, None)

    def is_known_everywhere(self, row: Filter) -> bool:
        """Return whether no process acknowledges publications without the row. If that is unknown, ask them."""
        requests = self._hub.peer_requests
        arrived_s = self._new_rows.get(row)
        if requests is None or arrived_s is None or self._hub.clock.seconds() >= arrived_s + ROW_AGE_S:
            return True
        if not self._is_asking_peers:
            self._is_asking_peers = True
            _run(self._ask_peers(requests))
        return row not in self._new_rows

    async def _ask_peers(self, requests: PeerRequests) -> None:
        rows = list(self._new_rows)
        # A process that is unreachable now is not asked, even if it returns before the others have answered.
        is_anybody_left_out = self._is_anybody_unreachable()
        try:
            responses = await requests.call_each(requests.peers(), SYNCHRONIZE, None, None)
            if any(responses) or is_anybody_left_out or self._is_anybody_unreachable():
                await self._hub.wheel.sleep(POLL_S)
                return
            for row in rows:
                self.row_removed(row)
        finally:
            self._is_asking_peers = False

    # --- the publisher's side -----------------------------------------------------------------------------------------

    def _peer_lost(self, node: NodeId) -> None:
        hub = self._hub
        if not self.is_enabled:
            return
        if hub.remote_nodes is not None and hub.remote_nodes.was_paused():
            self._current_at_s = -math.inf
        elif not self.is_in_doubt:
            self._current_at_s = hub.clock.seconds()
        if not self.is_in_doubt:
            self.is_in_doubt = True
            _run(self._poll_while_in_doubt())

    async def _poll_while_in_doubt(self) -> None:
        while self.is_in_doubt:
            asked_s = self._hub.clock.seconds()
            try:
                await self._synchronize()
            except RelayError as error:
                log.debug("the filters of stored sessions may be outdated: {error}", error=str(error))
                await self._hub.wheel.sleep(POLL_S)
            else:
                self._current_at_s = asked_s
                await self._hub.wheel.sleep(POLL_S)
                self.is_in_doubt = self._is_anybody_unreachable()

    def check_publication(self, session: Session, request: Message, *, has_filters: bool) -> None:
        """Raise ``Unavailable`` if a publication must not be acknowledged.

        Args:
            has_filters: Whether the realm is known to have stored subscribers. A site without any, whose clients do not
                speak their protocol either, keeps publishing.
        """
        peer = session.peer
        if peer is None or peer.machine is None or not request.seq or request.flags & kinds.UNRELIABLE:
            return
        dialect = SPECS_BY_NAME.get(peer.dialect)
        has_stored_sessions = has_filters or (dialect is not None and dialect.restored is not None)
        if has_stored_sessions and self._hub.clock.seconds() > self._current_at_s + GRACE_S:
            raise Unavailable(CUT_OFF)


def _run(coroutine: Coroutine[object, object, None]) -> None:
    start_coroutine(coroutine).addErrback(lambda failure: log.failure("checking the filters has failed", failure))
