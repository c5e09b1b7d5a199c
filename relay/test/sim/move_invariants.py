"""Invariants of session migration in a ``MessageCluster``, checked after every frame.

They guard against races that last a few milliseconds, which a client would notice only if a message hit the window.

These always hold:

- Each migration has a unique ID. The old node can look it up until it ends, and never treats it as complete early.
- An arriving session requests barriers only once the member lists that it watches are available.
- Every reported join is followed by a leave, unless the member died with its node.

These hold while no link breaks (``strict``):

- No migration waits for a timeout.
- A barrier counts only if it comes from a node that was asked for it and knows the session's new location.
- A session arrives only after those that were already leaving when it left (``relay.core.sessions.migration.barrier``).
- A stopping node waits for its sessions to arrive, and a starting node serves clients only once it knows all its peers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import attrs

from relay.core.lifecycle_events import LifecycleEvent
from relay.core.sessions.migration.incoming import IncomingMigration
from relay.core.sessions.migration.manager import MigrationManager
from relay.core.sessions.migration.markers import MARK, MarkerRequest
from relay.core.sessions.migration.outgoing import MARKER_TIMEOUT_S, OutgoingMigration

if TYPE_CHECKING:
    from relay.test.sim.slow_links import SlowCluster


@attrs.define(eq=False)
class Move:
    """One observed session migration, from node ``old`` to ``node``.

    Attributes:
        marks: The nodes whose barrier has been counted at either end.
        before: The migrations whose sessions were about to leave when this session left.
    """

    node: int
    migrations: MigrationManager
    arriving: IncomingMigration
    since_s: float
    old: int = 0
    leaving: OutgoingMigration | None = None
    departs: bool = False
    marks: set[int] = attrs.Factory(set)
    before: list[OutgoingMigration] | None = None


class MoveInvariants:
    """Follows every migration, and calls ``violated(text)`` for each violation."""

    def __init__(self, cluster: SlowCluster, violated: Callable[[str], object]) -> None:
        self._cluster = cluster
        self._violated = violated
        self._names: set[str] = set()
        self._open: dict[IncomingMigration, Move] = {}
        self._gone: list[tuple[MigrationManager, OutgoingMigration]] = []
        self.reported: set[tuple[str, str]] = set()
        """The (session, channel) pairs for which hooks have seen a join but no leave."""
        self.dead: set[str] = set()
        self._asked: set[tuple[int, str]] = set()
        """The (node, migration) pairs for which a barrier was requested."""

    def begins(self, node: int) -> None:
        """Start observing a new incarnation of ``node``."""
        moves = _migrations(self._cluster, node)

        def overheard(new_node: int, request: MarkerRequest) -> None:
            self._asked.add((node, request.move))
            moves._send_markers(new_node, request)

        moves.requests.register_with_sender(MARK, MarkerRequest, overheard)
        moves.hub.on_lifecycle_event = self._occurred

    def _occurred(self, what: LifecycleEvent) -> None:
        """Track joins and leaves. This is installed as ``Hub.on_lifecycle_event``."""
        if what.event in ("joined", "left"):
            (self.reported.add if what.event == "joined" else self.reported.discard)((what.session, what.channel))

    def look(self) -> None:
        """Discover new migrations and check all open ones. This runs after every frame."""
        cluster = self._cluster
        for node, exchange in cluster.messages.items():
            moves = _migrations(cluster, node)
            for arriving in moves.arriving.values() if node not in cluster.down else ():
                if arriving not in self._open:
                    self._open[arriving] = Move(node, moves, arriving, cluster.clock.seconds())
                    if arriving.name in self._names:
                        self._violated(f"two moves are called {arriving.name!r}")
                    self._names.add(arriving.name)
            if exchange.local_node.source.node:
                self._violated(f"node {node} takes what its own clients say for another node's")
        departing = [each.leaving for each in self._open.values() if each.departs and each.leaving is not None]
        for move in list(self._open.values()):
            wrong = self._follow(move, departing)
            if wrong:
                self._violated(f"move {move.arriving.name} from {move.old} to {move.node}: {wrong}")

    def dies(self, node: int) -> None:
        """Record the sessions that die with ``node``, and check that it did not stop before they could migrate."""
        sessions = self._cluster.cores[node].hub.sessions
        self.dead.update(name for name, each in sessions.items() if not isinstance(each.migration, IncomingMigration))
        self.dead.update(_migrations(self._cluster, node).departed)
        for move in list(self._open.values()):
            if move.node == node:
                del self._open[move.arriving]
            elif move.old == node and move.before is not None and self._cluster.strict and _in_flight(move):
                self._violated(f"node {node} has stopped before its session has arrived at {move.node}")

    def serves(self, node: int) -> None:
        """Check that a restarted ``node`` knows all its peers by the time it accepts clients."""
        met = [each.node for each in self._cluster.messages[node].peers.all if not each.was_unusable]
        if len(met) < len(self._cluster.cores) - 1:
            self._violated(f"node {node} serves clients, and has met only {met}")

    def step(self) -> None:
        """Check that the old nodes still know their unfinished migrations. This runs only once per step."""
        self._gone = [(moves, each) for moves, each in self._gone if not each._done]
        for moves, each in self._gone:
            if moves.departed.get(each.session.id, {}).get(each.name) is not each:
                self._violated(f"move {each.name} is not over, and its old node has forgotten it")

    def _follow(self, move: Move, departing: list[OutgoingMigration]) -> str:
        strict, arriving = self._cluster.strict, move.arriving
        if not _in_flight(move):
            del self._open[arriving]
            first = [each.name for each in move.before or () if _departs(each)]
            return f"it has overtaken {first}" if first and strict and arriving._is_completing else ""
        if strict and self._cluster.clock.seconds() - move.since_s > MARKER_TIMEOUT_S:
            return "it waits for a deadline"
        leaving = move.leaving or self._find(move)
        if leaving is None:
            return ""
        old = leaving._migrations
        move.departs = _departs(leaving)
        if leaving.departed and move.before is None:
            move.before = departing
            self._gone.append((old, leaving))
        if leaving.arrived:
            return "it is taken for arrived"
        session = arriving._session
        if session is not None and arriving._marker_request is not None:
            for _, name in move.migrations.member_list_waiters:
                if name in session.subscriptions and session.subscriptions[name].options.presence:
                    return f"nodes mark the moment before the members of {name} are known"
        return self._marks(move, leaving) if strict else ""

    def _find(self, move: Move) -> OutgoingMigration | None:
        name = move.arriving.name
        for node, core in self._cluster.cores.items():
            for session in core.hub.sessions.values():
                if isinstance(session.migration, OutgoingMigration) and session.migration.name == name:
                    move.old, move.leaving = node, session.migration
        return move.leaving

    def _marks(self, move: Move, leaving: OutgoingMigration) -> str:
        messages, session = self._cluster.messages, leaving.session
        marked = {
            each.node
            for node, bits in ((move.node, move.arriving._markers.mask), (move.old, leaving._markers.mask))
            for each in messages[node].peers.in_mask(bits)
        }
        for node in sorted(marked - move.marks - {move.old, move.node}):
            if (node, move.arriving.name) not in self._asked:
                return f"the mark of {node} counts, which was not asked"
            new = messages[node].peers.by_node.get(move.node)
            if (
                new is None
                or not messages[node].directory.nodes_with_user(session.realm.name, session.user) & new.interest.bit
            ):
                return f"the mark of {node} counts, which does not know the session's new place"
        move.marks = marked
        return ""


def at_rest(cluster: SlowCluster) -> list[str]:
    """Return the violations found once the cluster is idle, when no migration, query or call may remain."""
    there = {name for core in cluster.cores.values() for name in core.hub.sessions} | cluster.moves.dead
    wrong = [
        f"nobody has reported that {who} has left {name}"
        for who, name in sorted(cluster.moves.reported)
        if who not in there
    ]
    for node, core in cluster.cores.items():
        moves, delivery = _migrations(cluster, node), cluster.messages[node].remote_nodes
        left = {
            "gone": moves.departed,
            "arriving": moves.arriving,
            "arriving clients": moves.backlog._counts,
            "listing": moves.member_list_waiters,
            "queries": delivery.queries,
            "requests": cluster.messages[node].requests._pending,
            "calls": delivery.calls,
            "claims": delivery.claims,
            "arrivals": not moves.arrivals.when_finished().called,
            "departures": not moves.departures.when_finished().called,
            "pulls": any(each.outgoing_calls or each.incoming_calls for each in core.hub.sessions.values()),
            "sessions without a client": core.sessions.detached_count,
        }
        wrong += [f"node {node} still has {what}" for what, some in left.items() if some]
    return wrong


def _migrations(cluster: SlowCluster, node: int) -> MigrationManager:
    moves = cluster.cores[node].hub.migrations
    assert moves is not None
    return moves


def _in_flight(move: Move) -> bool:
    return move.arriving in move.migrations.arriving.values()


def _departs(leaving: OutgoingMigration) -> bool:
    """Return whether the session is buffering messages on both its old and its new node."""
    return bool(leaving._ticket) and not (leaving.departed or leaving._done)
