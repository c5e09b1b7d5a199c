"""Messages between this node's clients and those of other nodes, over whatever links there are."""

from __future__ import annotations

import random

from relay.cluster.routing.exchange import MessageExchange
from relay.cluster.routing.peers import MessageOptions
from relay.core.internode.inbound import LocalNode
from relay.interfaces import IRaftTransport, ISharedTables
from relay.node.core import CoreService
from relay.node.service import NodeServices


def join(
    node: NodeServices,
    number: int,
    boot: int,
    links: IRaftTransport,
    options: MessageOptions,
    shared: ISharedTables | None = None,
    features: tuple[str, ...] = (),
) -> MessageExchange:
    """``number`` is the node's on the links, ``boot`` that of this life. What the links carry is for the exchange's
    ``neighbours``. ``features``: for the welcome."""
    core = node[CoreService]
    hub = core.hub
    here = LocalNode(hub, core.router, core.sessions, core.prefix)
    exchange = MessageExchange(
        number, boot, core.prefix, here, links, node.reactor, hub.wheel,
        hub.flusher.at_turn_end, lambda: hub.on_occurrence is not None, random.random, options,
    )  # fmt: skip
    hub.join(exchange.announcements, exchange.delivery, shared, features, here.moves)
    return exchange
