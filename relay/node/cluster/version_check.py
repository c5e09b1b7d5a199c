"""Looks for nodes of an incompatible release, before a node of a cluster or mesh opens its data.

Each address in ``peers``, and each that ``find`` leads to, gets one handshake in which this node accepts any version.
The other side counts only once it has proved the secret, so a stranger cannot prevent a start. Neither side records the
other, and this node announces itself nowhere.

A node that knows this one's address, but whose own address this one does not know, is not found. The running node
refuses and reports it.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from relay.cluster.feature_level import FEATURE
from relay.cluster.links.handshake import (
    ANY_NODE,
    ANY_VERSION,
    MESSAGES,
    NONCE_BYTES,
    PROBE,
    REFUSED_VERSION,
    Handshake,
    Hello,
)
from relay.cluster.membership.join_tokens import read_token
from relay.cluster.membership.peer_finder import AddressProbe, endpoint_of
from relay.config.cluster import MEMBERS, Cluster
from relay.config.mesh import Mesh
from relay.config.registry import REGISTRY, Registry
from relay.errors import Unavailable
from relay.interfaces import IRegistry
from relay.interfaces.link_version import LINK_VERSION, is_compatible
from relay.node.cluster.discovery import create_dns_backends, create_multicast_backends, secrets_of
from relay.util.blocking import run_on_private_reactor
from relay.util.reactor_interface import IReactor
from relay.wire.secure import KEY_BYTES

ANSWER_S: Final = 2.0
"""How long a name server, a registry or a node may take to answer. One that is silent delays the start by this much."""
LISTEN_S_MAX: Final = 5.0
"""The longest wait for multicast announcements, which otherwise lasts a little longer than ``look_s``."""
LATE_ANNOUNCEMENT_S: Final = 0.2
ADDRESSES_MAX: Final = 256

OnFound = Callable[[Iterable[str]], object]


def find_incompatible_peers(section: Cluster | Mesh, registry: Registry | None) -> list[str]:
    """Return the addresses of the live nodes that share no link version with this one. This blocks."""
    return run_on_private_reactor(partial(_search, section, registry))


async def _search(section: Cluster | Mesh, registry: Registry | None, reactor: IReactor) -> list[str]:
    checks: dict[str, Deferred[bool]] = {}

    def check(endpoint: str) -> None:
        if endpoint not in checks and len(checks) < ADDRESSES_MAX:
            checks[endpoint] = Deferred.fromCoroutine(_is_incompatible(section, endpoint, reactor))

    def check_discovered(addresses: Iterable[str]) -> None:
        for address in addresses:
            check(endpoint_of(address))

    if isinstance(section, Cluster) and section.peers:  # Such a node uses ``find`` only to announce itself.
        for peer in section.peers:
            if peer.node != section.node:
                check(peer.address)
    else:
        await _discover(section, registry, reactor, check_discovered)
    return [endpoint for endpoint, is_incompatible in checks.items() if await is_incompatible]


# --- discovery --------------------------------------------------------------------------------------------------------


async def _discover(section: Cluster | Mesh, registry: Registry | None, reactor: IReactor, found: OnFound) -> None:
    """Consult each source in ``section.find`` once."""
    listen_s = min(section.look_s + LATE_ANNOUNCEMENT_S, LISTEN_S_MAX)
    searches = [_listen(backend, listen_s, reactor, found) for backend in create_multicast_backends(section, reactor)]
    searches += [_resolve(backend, reactor, found) for backend in create_dns_backends(section, reactor)]
    if REGISTRY in section.find:
        assert registry is not None
        searches.append(_ask_registry(registry, section.name, reactor, found))

    for search in [Deferred.fromCoroutine(search) for search in searches]:
        await search


async def _listen(backend: IRegistry, duration_s: float, reactor: IReactor, found: OnFound) -> None:
    backend.start(0, found)
    await deferLater(reactor, duration_s)
    backend.stop()


async def _resolve(backend: IRegistry, reactor: IReactor, found: OnFound) -> None:
    addresses: Deferred[Iterable[str]] = Deferred()
    addresses.addTimeout(ANSWER_S, reactor, onTimeoutCancel=lambda *_: ())
    backend.start(0, addresses.callback)
    found(await addresses)
    backend.stop()


async def _ask_registry(registry: Registry, service: str, reactor: IReactor, found: OnFound) -> None:
    from relay.node.bridges.registry import catalog_for  # only needed with a registry

    catalog = catalog_for(replace(registry, timeout_s=min(registry.timeout_s, ANSWER_S)), reactor)
    for _ in registry.addresses:  # After a failure, the catalog turns to the next server.
        with suppress(Unavailable):  # The running node reports this.
            found(instance.address for instance in await catalog.instances(service, registry.port_name))
            break
    await catalog.close()


# --- the handshake ----------------------------------------------------------------------------------------------------


async def _is_incompatible(section: Cluster | Mesh, endpoint: str, reactor: IReactor) -> bool:
    for handshake in _create_handshakes(section):
        finished: Deferred[None] = Deferred()
        probe = AddressProbe(endpoint, handshake, reactor, partial(_finish, finished), ANSWER_S)
        probe.begin()
        await finished

        if handshake.peer is None:
            break  # No node of this site has answered, so the previous secret would not help.
        if handshake.done:
            return not is_compatible(handshake.peer.version, handshake.peer.least)
        if probe.is_refusal_trusted:
            return probe.refusal == REFUSED_VERSION
    return False


def _finish(finished: Deferred[None], node: int, reason: str) -> None:
    finished.callback(None)


def _create_handshakes(section: Cluster | Mesh) -> list[Handshake]:
    """Return a handshake for each secret. Its hello has no address, so the other node does not dial back."""
    hello = Hello(
        version=LINK_VERSION,
        cluster=section.name,
        node=ANY_NODE,
        incarnation=b"",
        boot=0,
        to=ANY_NODE,
        address="",
        founders=(),
        nonce=os.urandom(NONCE_BYTES),
        least=ANY_VERSION,
    )
    keys = secrets_of(section)
    if isinstance(section, Mesh):
        purpose = MESSAGES  # A mesh has no other kind of link.
    elif not section.token:
        purpose = PROBE
    else:
        # A token is good only for the links of a member, whose hello must name a port.
        claims, key = read_token(str(section.token))
        purpose = MESSAGES
        keys = [key]
        hello = replace(hello, node=secrets.choice(MEMBERS), address="0", features=(FEATURE, claims.feature))

    return [
        Handshake(key, os.urandom(KEY_BYTES) if key else b"", lambda to: hello, lambda peer: None, ANY_NODE, purpose)
        for key in keys
    ]
