"""What a node consists of, and in which order. A new capability needs its module and one line here."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from relay.config import Config
from relay.node.admin import Administration
from relay.node.authentication import Authenticators
from relay.node.capability import Capability
from relay.node.clients import Clients
from relay.node.core import Core
from relay.node.direct import DirectPaths
from relay.node.files import StoredFiles
from relay.node.handlers import Handlers
from relay.node.listeners import Listeners
from relay.node.proxy import ReverseProxy
from relay.node.stores import Storage
from relay.node.tracing import TracingSpans
from relay.node.tunnels.capability import Tunneling
from relay.node.webhooks import WebhookCalls

if TYPE_CHECKING:
    from relay.node.workers.place import Place


def capabilities(config: Config, place: Place | None = None) -> Iterator[type[Capability]]:
    """They are made and started in this order, and stop in the opposite one; each may use those before it. ``place``:
    as in ``Capabilities``."""
    yield Storage
    # Without their sections nothing of Redis, the cluster and the mesh is loaded.
    if config.redis is not None:
        from relay.node.redis_stores import RedisStores

        yield RedisStores
    yield Core
    if config.redis is not None:
        from relay.node.redis import RedisParts

        yield RedisParts
    yield Authenticators
    yield WebhookCalls
    yield from _with_others(config, place)
    yield Handlers
    yield DirectPaths
    yield ReverseProxy
    yield Tunneling
    yield StoredFiles
    yield Clients
    if config.due_cluster is not None:
        from relay.node.due.capability import DueMember

        yield DueMember
    if config.majula.token:
        from relay.node.majula.capability import MajulaNode

        yield MajulaNode
    if config.rooms.classes:
        from relay.node.rooms import GameRooms

        yield GameRooms
    if place is not None:
        from relay.node.workers.counts import Counts

        yield Counts
    yield TracingSpans
    yield Administration
    yield Listeners
    if place is not None and not place.number:
        from relay.node.workers.crew import Crew

        yield Crew


def _with_others(config: Config, place: Place | None) -> Iterator[type[Capability]]:
    """What joins this process to other workers, nodes and systems."""
    if config.registry is not None:
        from relay.node.registry import Registered

        yield Registered
    if config.cluster is not None and not (place and place.number):
        from relay.node.cluster_member import ClusterMember

        yield ClusterMember
    if config.mesh is not None:
        from relay.node.mesh import MeshMember

        yield MeshMember
    if place is not None:
        from relay.node.workers.keeping import Keeping
        from relay.node.workers.links import Links

        yield Links
        yield Keeping
    if config.bus is not None:
        from relay.node.bus import BusMember

        yield BusMember
    if config.bridges:
        from relay.node.bridges import Bridges

        yield Bridges
