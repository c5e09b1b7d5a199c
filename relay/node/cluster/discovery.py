"""Creates the node discovery backends listed in ``mesh.find`` or ``cluster.find``."""

from __future__ import annotations

from relay.cluster.membership.discovery import DnsDiscovery, MulticastDiscovery
from relay.config.addresses import host_and_port, multicast_group
from relay.config.cluster import Cluster
from relay.config.mesh import MULTICAST, Mesh
from relay.config.registry import REGISTRY
from relay.interfaces import IRegistry
from relay.node.service import NodeServices


def registries(node: NodeServices, section: Mesh | Cluster) -> list[IRegistry]:
    """Return the multicast, registry and DNS backends through which ``node`` finds peers and announces itself."""
    result: list[IRegistry] = []
    key = type(section).__name__.lower()
    if MULTICAST in section.find:
        secret, group = str(section.secret).encode(), multicast_group(section.group)
        result.append(
            MulticastDiscovery(secret, section.name, group, section.interface, section.look_s, node.reactor, key)
        )
    if REGISTRY in section.find:
        from relay.node.bridges.registry import RegistryService  # only needed with a registry

        result.append(node[RegistryService].nodes(section.name))
    names = [host_and_port(each) for each in section.find if each not in (MULTICAST, REGISTRY)]
    if names:
        result.append(DnsDiscovery(names, section.look_s, node.reactor, key))
    return result
