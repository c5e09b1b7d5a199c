"""Finds what the console's Overview lists under "Needs attention", for ``relay status``.

``relay/admin/console/attention.js`` asks the same questions.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from relay.admin.schema._bridges import BridgePage
from relay.admin.schema.base import Reply
from relay.admin.schema.cluster import ClusterShown
from relay.admin.schema.queues import QueuePage
from relay.admin.schema.status import ClusterStatus
from relay.client.protocol.connection import CannotConnect

QUEUES_MAX: Final = 5
OVERDUE_MS_MIN: Final = 10_000
NEEDS_KEY: Final = "pass an API key with the role read, for all realms, as --token"
_NODE_NUMBER: Final = re.compile(r"(?<=\bnode )\d+\b")


class AttentionCheck:
    """Asks a node's HTTP API what needs attention.

    Args:
        get: Fetches an operation, which may have a query, and returns the HTTP status and the body.

    Attributes:
        failure: Why some of the questions were not answered, or "".
    """

    def __init__(self, get: Callable[[str], tuple[int, str]]) -> None:
        self._get = get
        self.failure = ""

    def ask[ReplyT: Reply](self, operation: str, reply_type: type[ReplyT]) -> ReplyT | None:
        """Return an operation's reply, or record why there is none."""
        try:
            status, text = self._get(operation)
            if status == 200:
                return msgspec.json.decode(text, type=reply_type)
        except (CannotConnect, msgspec.MsgspecError) as error:
            self.failure = str(error)
        else:
            self.failure = NEEDS_KEY if status in (401, 403) else f"the HTTP API answered with {status}"
        return None


def find_concerns(check: AttentionCheck, status: ClusterStatus) -> Iterator[str]:
    """Yield a line for each concern."""
    yield from status.troubles
    yield from dict.fromkeys(warning for view in status.views for warning in view.health.access_warnings)

    bridges = check.ask("bridge.list", BridgePage)
    for bridge in () if bridges is None else bridges.bridges:
        if bridge.state != "up":
            reason = f"; {bridge.outages[0].error}" if bridge.state == "stalled" else ""
            yield f"bridge {bridge.bridge} is {bridge.state}, with a backlog of {bridge.waiting}{reason}"

    overdue = check.ask(f"queue.list?order=overdue&limit={QUEUES_MAX}", QueuePage)
    for queue in () if overdue is None else overdue.queues:
        if queue.overdue_ms >= OVERDUE_MS_MIN:
            state = "paused" if queue.paused else _count(queue.consumers, "consumer")
            if queue.held_by:
                state += f", held back by its {queue.held_by}"
            yield f"queue {queue.queue} is {queue.overdue_ms // 1000} s behind: {queue.waiting} queued, {state}"

    dead = check.ask(f"queue.list?order=dead&limit={QUEUES_MAX}", QueuePage)
    for queue in () if dead is None else dead.queues:
        if queue.dead:
            yield f"queue {queue.queue} has {_count(queue.dead, 'dead letter')}"
    if dead is not None and dead.warning:
        yield dead.warning


def own_troubles(check: AttentionCheck, status: ClusterStatus) -> set[str]:
    """Return those of ``status.troubles`` that are problems of the node that is being asked."""
    views = [view for view in status.views if view.health.problems]
    if views and len(status.views) > 1:
        shown = check.ask("cluster.show", ClusterShown)
        own_nodes = [] if shown is None else [peer.node for peer in shown.nodes if peer.here]
        views = [view for view in views if view.node in own_nodes]
    return {trouble for view in views for trouble in view.describe_problems()}


def with_node_names(text: str, status: ClusterStatus) -> str:
    """Replace each "node 3" with "node gamma (3)", if that member of a Raft cluster has answered with its name."""
    labels = {
        view.node: f"{view.health.name} ({view.node})"
        for view in status.views
        if view.sees.by == "cluster" and view.health.name
    }
    return _NODE_NUMBER.sub(lambda number: labels.get(number[0], number[0]), text)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
