"""The client side of a cluster's in-memory history, which sends each request to the leader of the channel's Raft group.

    append, read, purge ─▶ ``GroupRequests`` ─▶ the leader, with the locally known term ─▶ done
                                ▲                   │ no longer the leader: nothing was done
                                ╰─ retried in order ╯

To keep requests in order, this node sends none to a new leader while some are still in flight to the previous leader.
If a leader is lost, its unanswered reads are retried. Its unanswered appends fail with the outcome ``unknown``, because
they may have been executed. ``memory_leader`` is the server side.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from zope.interface import implementer

from relay.errors import Conflict, RelayError, Unavailable
from relay.interfaces import ISharedHistory
from relay.interfaces.records import HistoryAppend, HistoryQuery, HistoryResult
from relay.internode.exchange import MessageExchange
from relay.internode.peer_rpc import Done, PeerRpc
from relay.internode.remote_history import (
    AppendResultRow,
    PageRow,
    decode_page,
    encode_appends,
    record_results,
    split_batch,
)
from relay.util.node_ids import NodeId
from relay.util.timer_wheel import TimerWheel

POLL_INTERVAL_S: Final = 0.02
LEADER_WAIT_S: Final = 2.0
"""How long a request waits for its group to have a leader, in seconds. A normal election is faster."""
FIRST_WAIT_S: Final = 10.0
"""How long a request waits for a leader if this node has not reached any leader since it started."""
RESPONSE_TIMEOUT_S: Final = 5.0
"""The timeout for a leader's response."""
FORMER_LEADER_TIMEOUT_S: Final = 1.0
"""The shorter response timeout that applies if the leader is replaced, or becomes unreachable, during a request."""
STARTING: Final = 0
"""The placeholder group number that is used until this node knows which Raft group owns each name."""


class LeaderLookup(Protocol):
    """Looks up the Raft group of a name and its last known leader."""

    def group(self, realm: str, name: str) -> int:
        """Return the group of a channel or queue, or 0 if the groups have not started."""

    def leader(self, group: int) -> tuple[int, int]:
        """Return the group's leader and Raft term. The leader is a node ID, or 0 if it is unknown."""


class Request:
    """A request for a group's leader. ``build_content()`` builds its body each time that it is sent."""

    __slots__ = ("build_content", "done", "method", "number", "result_type", "sequence", "since_s")

    def __init__(self, method: str, build_content: Callable[[], object], result_type: Any, done: Done) -> None:
        self.method = method
        self.build_content = build_content
        self.result_type = result_type
        self.done = done
        self.number = 0
        self.sequence = 0
        self.since_s = 0.0


class GroupRequests:
    """Sends this node's requests to one group's leader in order, and retries them when the leader changes."""

    def __init__(
        self,
        group: int,
        leaders: LeaderLookup,
        rpc: PeerRpc,
        wheel: TimerWheel,
        now_s: Callable[[], float],
        is_reachable: Callable[[int], bool],
    ) -> None:
        self._group = group
        self._leaders = leaders
        self._rpc = rpc
        self._wheel = wheel
        self._now_s = now_s
        self._is_reachable = is_reachable
        self._waiting: deque[Request] = deque()
        self._in_flight: dict[Request, None] = {}
        self._retries: list[Request] = []
        self._last_sequence = 0
        self._target = (0, 0)
        self._rejected_by = (0, 0)
        """The leader and term that last rejected a request."""
        self._leaderless_since_s: float | None = None
        """When this node began failing to find a reachable leader, or None if its last attempt succeeded."""
        self._tried_s = 0.0
        self._poll_scheduled = False
        self._is_sending = False

    def send(self, request: Request) -> None:
        """Queue a request after all earlier ones."""
        self._last_sequence += 1
        request.sequence = self._last_sequence
        request.since_s = self._now_s()
        self._waiting.append(request)
        self._send_waiting()

    def _send_waiting(self) -> None:
        if self._is_sending:
            return
        self._is_sending = True
        try:
            while (self._waiting or self._retries) and self._process_next():
                pass
        finally:
            self._is_sending = False
        if not self._poll_scheduled and (self._waiting or self._retries or self._in_flight):
            self._poll_scheduled = True
            self._wheel.call_later(POLL_INTERVAL_S, self._poll)

    def _process_next(self) -> bool:
        """Send or fail the next request. Return False if it must wait."""
        target = self._leaders.leader(self._group)
        now_s = self._now_s()
        if self._in_flight and (self._retries or target != self._target):
            return False
        self._waiting.extendleft(sorted(self._retries, key=lambda retry: retry.sequence, reverse=True))
        self._retries = []

        leader, term = target
        if leader and target != self._rejected_by and self._is_reachable(leader):
            request = self._waiting.popleft()
            self._target = target
            self._leaderless_since_s = None
            self._in_flight[request] = None
            request.since_s = now_s
            content = (self._group, term, request.build_content())
            done = partial(self._request_finished, request)
            request.number = self._rpc.request(leader, request.method, content, request.result_type, done)
            return True

        if self._leaderless_since_s is None or now_s - self._tried_s > FIRST_WAIT_S:
            self._leaderless_since_s = now_s
        self._tried_s = now_s
        previous_leader, _ = self._target
        timeout_s = LEADER_WAIT_S if previous_leader else FIRST_WAIT_S
        if now_s - self._leaderless_since_s < timeout_s:
            return False

        text = "the leader of the channel's history is unreachable: this node is cut off, or too many are down"
        request = self._waiting.popleft()
        request.done(None, Unavailable(text))
        return True

    def _request_finished(self, request: Request, result: object, error: RelayError | None) -> None:
        del self._in_flight[request]
        if isinstance(error, Conflict):
            self._rejected_by = self._target
            self._retries.append(request)
        elif isinstance(error, Unavailable) and request.method == "read" and not self._leader_unchanged():
            self._retries.append(request)
        else:
            request.done(result, error)
        self._send_waiting()

    def _leader_unchanged(self) -> bool:
        """Return whether the node that received the last request is still the leader and is still reachable."""
        return self._leaders.leader(self._group) == self._target and self._is_reachable(self._target[0])

    def _poll(self) -> None:
        self._poll_scheduled = False
        timeout_s = RESPONSE_TIMEOUT_S if self._leader_unchanged() else FORMER_LEADER_TIMEOUT_S
        cutoff_s = self._now_s() - timeout_s
        timed_out = [request for request in self._in_flight if request.since_s <= cutoff_s]
        for request in timed_out:
            self._rpc.abandon(request.number)
        self._send_waiting()


@implementer(ISharedHistory)
class LeaderHostedHistory:
    """A proxy for the in-memory histories, which are hosted by the leaders of the Raft groups.

    ``rpc`` is the RPC channel over which requests are sent to any node, including this one.
    """

    def __init__(
        self,
        leaders: LeaderLookup,
        exchange: MessageExchange,
        rpc: PeerRpc,
        wheel: TimerWheel,
        now_s: Callable[[], float],
    ) -> None:
        self._leaders = leaders
        self._exchange = exchange
        self._wheel = wheel
        self._now_s = now_s
        self._create_group_requests = partial(
            GroupRequests, leaders=leaders, rpc=rpc, wheel=wheel, now_s=now_s, is_reachable=self._is_reachable
        )
        self._requests_by_group: dict[int, GroupRequests] = {}
        self._waiting_for_start: deque[tuple[float, Callable[[], None], Callable[[RelayError], object]]] = deque()

    def append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications."""

        def failed(error: RelayError) -> None:
            record_results(batch, None, error)
            done(batch)

        self._when_ready(partial(self._append, batch, done), failed)

    def _append(self, batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        groups: dict[int, list[HistoryAppend]] = {}
        for append in batch:
            groups.setdefault(self._leaders.group(append.realm, append.channel), []).append(append)
        pieces = [(group, piece) for group, appends in groups.items() for piece in split_batch(appends)]
        remaining = len(pieces)

        def stored(
            piece: Sequence[HistoryAppend], result: list[AppendResultRow] | None, error: RelayError | None
        ) -> None:
            nonlocal remaining
            record_results(piece, result, error)
            remaining -= 1
            if not remaining:
                done(batch)

        for group, piece in pieces:
            self._send(
                group, Request("append", partial(encode_appends, piece), list[AppendResultRow], partial(stored, piece))
            )

    def read(self, query: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read a page of a channel's history.

        If this node has subscribers, the leader forwards to it every publication that is stored after the read.
        """
        request = Request(
            "read",
            lambda: (self._exchange.interest.version, query),
            PageRow,
            lambda row, error: done(decode_page(row, error)),
        )
        self._submit(query.realm, query.channel, request)

    def purge(self, realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's publications."""
        self._submit(realm, channel, Request("purge", lambda: (realm, channel), None, lambda _, error: done(error)))

    def _submit(self, realm: str, channel: str, request: Request) -> None:
        self._when_ready(lambda: self._send(self._leaders.group(realm, channel), request), partial(request.done, None))

    def _send(self, group: int, request: Request) -> None:
        if group not in self._requests_by_group:
            self._requests_by_group[group] = self._create_group_requests(group)
        self._requests_by_group[group].send(request)

    def _is_reachable(self, node: NodeId) -> bool:
        if node == self._exchange.remote_nodes.node_id:
            return True
        peers = self._exchange.peers
        peer = peers.by_node.get(node)
        if peer is None or peer.info is None:
            return False
        return bool(peer.interest.bit & peers.usable_mask)

    def _when_ready(self, proceed: Callable[[], None], failed: Callable[[RelayError], object]) -> None:
        """Call ``proceed`` once this node knows which Raft group owns each name.

        The wait is needed because a node starts accepting clients before it has this information.
        """
        if not self._waiting_for_start and self._leaders.group("", "") != STARTING:
            proceed()
            return
        if not self._waiting_for_start:
            self._wheel.call_later(POLL_INTERVAL_S, self._poll)
        self._waiting_for_start.append((self._now_s() + FIRST_WAIT_S, proceed, failed))

    def _poll(self) -> None:
        ready = self._leaders.group("", "") != STARTING
        while self._waiting_for_start:
            deadline_s, proceed, failed = self._waiting_for_start[0]
            if ready:
                proceed()
            elif deadline_s <= self._now_s():
                failed(Unavailable("the cluster has not started yet: this node is waiting for the others"))
            else:
                break
            self._waiting_for_start.popleft()
        if self._waiting_for_start:
            self._wheel.call_later(POLL_INTERVAL_S, self._poll)
