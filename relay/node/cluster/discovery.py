"""Creates the node discovery backends listed in ``mesh.find`` or ``cluster.find``."""

from __future__ import annotations

from relay.cluster.membership.discovery import DnsDiscovery, MulticastDiscovery
from relay.config.addresses import host_and_port, multicast_group
from relay.config.cluster import Cluster
from relay.config.mesh import MULTICAST, Mesh
from relay.config.registry import REGISTRY
from relay.interfaces import IRegistry
from relay.node.service import NodeServices
from relay.util.reactor_interface import IReactor


def create_discovery_backends(node: NodeServices, section: Mesh | Cluster) -> list[IRegistry]:
    """Return the multicast, registry and DNS backends through which ``node`` finds peers and announces itself."""
    backends = create_multicast_backends(section, node.reactor)
    if REGISTRY in section.find:
        from relay.node.bridges.registry import RegistryService  # only needed with a registry

        backends.append(node[RegistryService].node_discovery(section.name))
    return backends + create_dns_backends(section, node.reactor)


def create_multicast_backends(section: Mesh | Cluster, reactor: IReactor) -> list[IRegistry]:
    """Return a backend for each secret, because each sends and accepts announcements with only one."""
    if MULTICAST not in section.find:
        return []
    group = multicast_group(section.group)
    return [
        MulticastDiscovery(secret, section.name, group, section.interface, section.look_s, reactor, _name_of(section))
        for secret in secrets_of(section)
    ]


def create_dns_backends(section: Mesh | Cluster, reactor: IReactor) -> list[IRegistry]:
    """Return a backend for each ``HOST:PORT`` in ``find``."""
    names = [host_and_port(source) for source in section.find if source not in (MULTICAST, REGISTRY)]
    return [DnsDiscovery(host, port, section.look_s, reactor, _name_of(section)) for host, port in names]


def secrets_of(section: Mesh | Cluster) -> list[bytes]:
    """Return the secret, followed by the previous one while it is being changed."""
    secrets = [section.secret]
    if isinstance(section, Cluster) and section.previous_secret:
        secrets.append(section.previous_secret)
    return [str(secret).encode() for secret in secrets]


def _name_of(section: Mesh | Cluster) -> str:
    return type(section).__name__.lower()
