"""Makes a starting node wait for its peers before it serves clients.

Without this wait, the node could not find a session that a client wants to resume, and the messages of its clients
would not reach other nodes. The wait ends when messages flow to and from every peer, and the sessions that were
migrating have arrived.

The wait has a timeout, which is shorter for a peer that sends nothing than for a peer that is merely slow. Time that
this node spends busy with its own start-up does not count towards the timeout.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from relay.internode.peers import PeerNodes

log = Logger()

POLL_S: Final = 0.01
LATE_S: Final = 0.1
"""The longest gap between two polls, in seconds, that counts in full towards the timeout.

While it waits, the node polls the state of its peers every ``POLL_S`` seconds, and adds up the gaps between the polls.
Each gap counts as at most ``LATE_S``. A longer gap means that this node was too busy to receive anything, which is not
the fault of its peers.
"""
DISCOVERY_S: Final = 0.5
"""How long a node listens for peers if its transport cannot tell how many there are."""
SLOW_PEER_FACTOR: Final = 3
"""The timeout for a peer that is sending data, as a multiple of the timeout for a silent peer."""
HELD_MAX: Final = 10_000
"""The most publications that wait. Beyond that, all go to the peers so far, and the others are told of a gap."""


class StartupSync:
    """Waits for the peer nodes at start-up.

    Args:
        send_barrier: Sends a request to each peer, and waits for the responses. Each peer delays its response until
            its own incoming session migrations have finished. Those migrations may have started without this node, so
            messages from this node could otherwise reach the sessions out of order (see
            ``relay.core.sessions.migration.barrier``).

    Attributes:
        is_finished: Whether clients may be served. It is also True before ``begin`` is called.
    """

    def __init__(self, peers: PeerNodes, clock: IReactorTime, send_barrier: Callable[[], Deferred[bool]]) -> None:
        self.is_finished = True
        self._peers = peers
        self._clock = clock
        self._send_barrier = send_barrier
        self._barrier_sent = False
        self._is_discovering: Callable[[], bool] = lambda: False
        self._polled_at_s = self._waited_s = self._silent_s = 0.0
        self._callbacks: list[Callable[[], object]] = []
        self._held: list[Callable[[], object]] | None = []
        self._poll_call: IDelayedCall | None = None

    def begin(self, expected: Callable[[], Iterable[int]], within_s: float) -> None:
        """Wait until messages can be exchanged with every node in ``expected()``.

        The wait also ends once the missing nodes have been silent for ``within_s`` seconds.
        """
        self.is_finished = False
        self._polled_at_s = self._clock.seconds()
        self._poll(expected, within_s)

    def begin_with_discovery(
        self, discovered: Callable[[], Iterable[int]], is_discovering: Callable[[], bool], within_s: float
    ) -> None:
        """Like ``begin``, for a node that does not know its peers in advance, and so also waits for their discovery."""
        self._is_discovering = is_discovering
        self.begin(discovered, within_s)

    def when_finished(self, function: Callable[[], object]) -> None:
        """Call ``function`` when the wait ends. Use this only while ``is_finished`` is False."""
        self._callbacks.append(function)

    def hold(self, send: Callable[[], object]) -> bool:
        """Call ``send`` when the wait ends, ahead of any later message. Return False if it must be called now."""
        if self._held is not None and len(self._held) >= HELD_MAX:
            self._release_held()
        if self._held is None:
            return False
        self._held.append(send)
        return True

    def _release_held(self) -> None:
        held, self._held = self._held, None
        for send in held or ():
            with log.failuresHandled("sending a publication that has waited for the other nodes"):
                send()

    def stop(self) -> None:
        """Stop polling."""
        if self._poll_call is not None and self._poll_call.active():
            self._poll_call.cancel()

    def _poll(self, expected: Callable[[], Iterable[int]], within_s: float) -> None:
        peers = self._peers.by_node
        missing = [node for node in expected() if node not in peers or peers[node].was_unusable]
        is_receiving = any(node in peers and peers[node].last_received_at >= self._polled_at_s for node in missing)

        now_s = self._clock.seconds()
        elapsed_s = min(now_s - self._polled_at_s, LATE_S)
        self._polled_at_s = now_s
        self._waited_s += elapsed_s
        self._silent_s = 0.0 if is_receiving else self._silent_s + elapsed_s
        if self._silent_s >= within_s or self._waited_s >= within_s * SLOW_PEER_FACTOR:
            if missing:
                log.warn(
                    "serving clients without nodes that do not answer (cluster.messages.meeting_s): {nodes}",
                    nodes=", ".join(map(str, missing)),
                )
            self._finish()
            return

        self._poll_call = self._clock.callLater(POLL_S, self._poll, expected, within_s)
        if not missing and not self._barrier_sent and not self._is_discovering():
            self._barrier_sent = True
            self._send_barrier().addCallback(lambda _: self._finish())

    def _finish(self) -> None:
        self.stop()
        self.is_finished = True
        self._peers.reset_pauses()  # start-up blocks the process at times, and early connections are held anyway
        self._release_held()
        waiting, self._callbacks = self._callbacks, []
        for function in waiting:
            self._clock.callLater(0, function)
