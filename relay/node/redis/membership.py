"""The procedure by which a process joins the others on its Redis, at start-up and after every interruption.

    1. connect     until a heartbeat of the new generation succeeds, and the links carry messages
    2. read        the key-value log, which has the revocations
    3. meet        the other processes in the roster
    4. accept      work from the roster
    5. reconcile   what the clients watch

Whatever ends the roster's generation takes the process's work away, and starts these steps again.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.internode.interest import HERE, PROCESS
from relay.internode.lookups.exchange import LookupExchange
from relay.node.redis.readiness import Readiness
from relay.node.service import wait_until
from relay.redis.client import RedisClient
from relay.redis.state.roster import Roster
from relay.redis.transport import RedisTransport

log = Logger()

LACKS_SERVER_KEY: Final = (PROCESS, "", "lacks a server")
"""The announcement of a process that is not connected to all servers of its Redis."""


class Membership:
    """Runs the procedure. Call ``check_connections`` once a second.

    Args:
        meeting_s: The longest wait for processes that do not answer.
        takes_work: Whether this process is one that runs queues and adopts sessions.

    Attributes:
        has_joined: Whether the procedure has finished in the current generation.
    """

    def __init__(
        self,
        roster: Roster,
        clients: Sequence[RedisClient],
        links: RedisTransport,
        exchange: LookupExchange,
        readiness: Readiness,
        clock: IReactorTime,
        *,
        meeting_s: float,
        takes_work: bool,
    ) -> None:
        self.has_joined = False
        self._roster = roster
        self._clients = clients
        self._links = links
        self._exchange = exchange
        self._readiness = readiness
        self._clock = clock
        self._meeting_s = meeting_s
        self._takes_work = takes_work
        self._joining: Deferred[None] | None = None
        self._lacks_server_since_s = math.inf
        links.on_interrupted.append(roster.resign)
        roster.on_resigned.append(self._generation_ended)

    def start(self) -> None:
        """Begin to join."""
        self._joining = Deferred.fromCoroutine(self._join())
        self._joining.addErrback(Failure.trap, CancelledError)
        self._joining.addErrback(lambda failure: log.failure("joining the other nodes failed", failure))

    def stop(self) -> None:
        """Stop joining, now and after later interruptions."""
        if self._joining is not None:
            self._joining.cancel()
            self._joining = None

    def check_connections(self) -> None:
        """Resign if a server stays out of reach only for some processes. If all lack it, moving work helps nobody."""
        lacks_server = not all(client.up for client in self._clients)
        self._exchange.announcer.set(LACKS_SERVER_KEY, HERE, lacks_server)
        peers = self._exchange.peers
        usable = peers.in_mask(peers.usable_mask)
        if not lacks_server or all(peer.interest.flags_by_key.get(LACKS_SERVER_KEY) for peer in usable):
            self._lacks_server_since_s = math.inf
            return

        self._lacks_server_since_s = min(self._lacks_server_since_s, self._clock.seconds())
        if self.has_joined and not self._is_connected():
            self._roster.resign()

    def _generation_ended(self) -> None:
        if self._joining is None:
            return
        if self.has_joined:
            log.warn("this process has lost touch with Redis, and leaves its work to the others until it has rejoined")
            self.has_joined = False
            self._readiness.record_absence()
        self.stop()
        self.start()

    async def _join(self) -> None:
        roster = self._roster
        await wait_until(self._clock, self._is_connected)
        await wait_until(self._clock, self._readiness.has_read_since_absence)
        await wait_until(self._clock, self._has_met_peers, self._meeting_s)

        # Accept work only now. Without links, this process could not be reached for the queues that it would take.
        if self._takes_work:
            roster.accepts_work = True
            roster.poller.wake()
            await wait_until(self._clock, lambda: roster.node in roster.nodes)

        self.has_joined = True
        self._readiness.record_return()
        if roster.generation > 1:
            self._exchange.reconciler.request(search=True)
            log.info("this process has rejoined as generation {generation}", generation=roster.generation)

    def _is_connected(self) -> bool:
        # The others may need this long to notice that a server hangs.
        is_left_out = self._clock.seconds() - self._lacks_server_since_s > self._clients[0].timeout_s
        return self._roster.is_current and self._links.is_working and not is_left_out

    def _has_met_peers(self) -> bool:
        peers = self._exchange.peers.all
        ready = {peer.info.prefix for peer in peers if peer.info is not None and not peer.was_unusable}
        return self._roster.holders - {self._roster.holder} <= ready
