"""Creates the node discovery backends listed in ``mesh.find`` or ``cluster.find``."""

from __future__ import annotations

from relay.cluster.membership.discovery import DnsDiscovery, MulticastDiscovery
from relay.config.addresses import host_and_port, multicast_group
from relay.config.cluster import Cluster
from relay.config.mesh import MULTICAST, Mesh
from relay.config.registry import REGISTRY
from relay.interfaces import IRegistry
from relay.node.service import NodeServices


def create_discovery_backends(node: NodeServices, section: Mesh | Cluster) -> list[IRegistry]:
    """Return the multicast, registry and DNS backends through which ``node`` finds peers and announces itself."""
    backends: list[IRegistry] = []
    section_name = type(section).__name__.lower()
    if MULTICAST in section.find:
        secrets = [section.secret]
        if isinstance(section, Cluster) and section.previous_secret:
            secrets.append(section.previous_secret)  # Each backend sends and accepts announcements with one secret.
        group = multicast_group(section.group)
        backends += [
            MulticastDiscovery(
                str(secret).encode(), section.name, group, section.interface, section.look_s, node.reactor, section_name
            )
            for secret in secrets
        ]

    if REGISTRY in section.find:
        from relay.node.bridges.registry import RegistryService  # only needed with a registry

        backends.append(node[RegistryService].node_discovery(section.name))

    dns_names = [host_and_port(source) for source in section.find if source not in (MULTICAST, REGISTRY)]
    if dns_names:
        backends.append(DnsDiscovery(dns_names, section.look_s, node.reactor, section_name))
    return backends
