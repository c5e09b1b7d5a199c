"""Checks the ``cluster``, ``mesh`` and ``registry`` sections."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from typing import Final

from relay.config import Config
from relay.config.addresses import host_and_port, multicast_group
from relay.config.cluster import MEMBERS, Cluster
from relay.config.listener import EXTERNAL
from relay.config.mesh import MULTICAST, Mesh
from relay.config.registry import REGISTRY, SERVICE_PATTERN, Registry
from relay.errors import BadName, ConfigError
from relay.node.checks.common import MissingResource
from relay.node.endpoints import parse_endpoint
from relay.util.dialer import describe_unusable_endpoint
from relay.util.extras import install_hint
from relay.wire.names import check_name

SECRET_BYTES_MIN: Final = 16
_URL: Final = re.compile(r"https?://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?(/[!-~]*)?")
ANY_PORT: Final = "tcp:0"
"""The listen address of a non-voting member that does not set ``cluster.listen``."""


def check_cluster(config: Config) -> Iterator[str]:
    """Check the peer list or join settings. Also require a secret if other hosts can reach the node."""
    cluster = config.cluster
    if cluster is None:
        return

    listen = cluster.listen or ANY_PORT
    try:
        is_local = parse_endpoint(listen).is_local
    except ConfigError as error:
        yield f"cluster.listen: {error}"
        is_local = True
    else:
        if listen == EXTERNAL:
            yield "cluster.listen: only a listener can be external; write an endpoint such as tcp:7400"
        elif (cluster.is_member or cluster.find) and parse_endpoint(listen).kind not in ("tcp", "tcp6"):
            yield f"cluster.listen: with cluster.find expected a TCP endpoint such as tcp:7400, got {listen}"

    if not is_local and not cluster.secret and not cluster.token:
        yield (
            f"cluster.secret: other machines can reach {listen}, so the nodes need a shared secret; "
            "listen on 127.0.0.1 if all of them are on this machine"
        )
    elif isinstance(cluster.secret, str) and 0 < len(cluster.secret.encode()) < SECRET_BYTES_MIN:
        yield (
            f"cluster.secret: expected at least {SECRET_BYTES_MIN} bytes of random data; "
            "a weak secret can be guessed from a captured handshake"
        )
    if cluster.previous_secret and not cluster.secret:
        yield "cluster.previous_secret: only together with cluster.secret, which replaces it"
    elif isinstance(cluster.previous_secret, str) and 0 < len(cluster.previous_secret.encode()) < SECRET_BYTES_MIN:
        yield f"cluster.previous_secret: expected the former cluster.secret, of at least {SECRET_BYTES_MIN} bytes"

    if cluster.is_member:
        yield from _check_joining_member(cluster)
    elif cluster.size:
        yield from _check_size(cluster)
    else:
        yield from _check_peers(cluster)
    yield from _check_discovery("cluster", cluster, config)


def _check_size(cluster: Cluster) -> Iterator[str]:
    if cluster.peers:
        yield "cluster.size: give the number of founders or list them in cluster.peers, not both"
    if cluster.size == 1:
        yield (
            "cluster.size: expected at least 2, because a single founder would found a new cluster whenever its data "
            "directory is empty; for a cluster of one node, list it in cluster.peers"
        )
    if not cluster.node:
        yield f"cluster.node: missing: give each founder its own number from 1 to {cluster.size}"
    elif cluster.node in MEMBERS:
        yield f"cluster.node: {MEMBERS[0]} to {MEMBERS[-1]} are reserved for non-voting members"
    if not cluster.find:
        yield "cluster.find: missing: with cluster.size, say where the nodes are: multicast, registry or HOST:PORT"
    if not cluster.listen:
        yield "cluster.listen: missing: set the address on which to accept other nodes, such as tcp:7400"
    if cluster.token:
        yield "cluster.token: only for non-voting members; a node with cluster.size needs cluster.secret"


def _check_peers(cluster: Cluster) -> Iterator[str]:
    nodes = [peer.node for peer in cluster.peers]
    if not cluster.node:
        yield "cluster.node: missing: set it to this node's number in cluster.peers"
    elif cluster.node not in nodes:
        yield f"cluster.peers: this node, {cluster.node}, is missing"
    if not cluster.listen:
        yield "cluster.listen: missing: set the address on which to accept other nodes, such as tcp:7400"
    if cluster.token:
        yield "cluster.token: only for non-voting members; a node with cluster.peers needs cluster.secret"
    if not any(peer.voter for peer in cluster.peers):
        yield "cluster.peers: at least one voter is needed"

    for index, peer in enumerate(cluster.peers):
        first = nodes.index(peer.node)
        if first != index:
            yield f"cluster.peers[{index}].node: {peer.node} is the node of cluster.peers[{first}] too"
        if peer.node in MEMBERS:
            yield f"cluster.peers[{index}].node: {MEMBERS[0]} to {MEMBERS[-1]} are reserved for non-voting members"
        reason = describe_unusable_endpoint(peer.address)
        if reason:
            yield f"cluster.peers[{index}].address: expected a client endpoint such as tcp:10.0.0.2:7400: {reason}"


def _check_joining_member(cluster: Cluster) -> Iterator[str]:
    if cluster.node or not cluster.find:
        yield (
            "cluster.peers: missing: name all nodes there, or set cluster.size and cluster.find; or, for a member that "
            "joins a running cluster, set cluster.find and leave out cluster.node"
        )
    if cluster.token and cluster.secret:
        yield "cluster.token: give a token or cluster.secret, not both"
    if cluster.token and MULTICAST in cluster.find:
        yield "cluster.find: multicast discovery needs cluster.secret; with a token, use HOST:PORT"
    if isinstance(cluster.token, str) and cluster.token:
        from relay.cluster.membership.join_tokens import read_token  # imported lazily: it loads the links

        try:
            read_token(cluster.token)
        except ValueError as error:
            yield f"cluster.token: {error}"


def check_mesh(config: Config) -> Iterator[str]:
    """Check the mesh's secret, address and discovery, and that no cluster is configured as well."""
    mesh = config.mesh
    if mesh is None:
        return

    if config.cluster is not None:
        yield "mesh: this node is a member of a cluster (section cluster); remove one of the two sections"
    if isinstance(mesh.secret, str) and len(mesh.secret.encode()) < SECRET_BYTES_MIN:
        yield (
            f"mesh.secret: expected at least {SECRET_BYTES_MIN} bytes of random data, the same on all nodes; "
            "generate one with `openssl rand -hex 32`"
        )

    if mesh.listen:
        try:
            if parse_endpoint(mesh.listen).kind not in ("tcp", "tcp6"):
                yield f"mesh.listen: expected a TCP endpoint such as tcp:7400, got {mesh.listen}"
        except ConfigError as error:
            yield f"mesh.listen: {error}"
    yield from _check_discovery("mesh", mesh, config)


def _check_discovery(key: str, section: Mesh | Cluster, config: Config) -> Iterator[str]:
    checks: list[tuple[str, str, Callable[[str], object]]] = [("group", section.group, multicast_group)]
    checks += [("find", address, host_and_port) for address in section.find if address not in (MULTICAST, REGISTRY)]
    if REGISTRY in section.find and config.registry is None:
        yield f"{key}.find: `registry` needs the section registry"
    elif REGISTRY in section.find and not re.match(SERVICE_PATTERN, section.name):
        yield f"{key}.name: a name in the registry may contain only letters, digits, and . _ -"
    for name, text, parse in checks:
        try:
            parse(text)
        except ValueError as error:
            yield f"{key}.{name}: {error}"


def check_registry(config: Config) -> Iterator[str]:
    """Check the registry's addresses and credentials, and that it supports the features in use."""
    registry = config.registry
    if registry is None:
        return

    for index, server in enumerate(map(str, registry.servers)):
        if registry.kind == "zookeeper":
            try:
                host_and_port(server)
            except ValueError as error:
                yield f"registry.servers[{index}]: {error}"
        elif not _URL.fullmatch(server):
            yield (
                f"registry.servers[{index}]: expected a URL such as http://10.0.0.5:2379; "
                "put a password in registry.password or registry.token"
            )

    if registry.kind == "zookeeper" and find_spec("kazoo") is None:
        yield MissingResource(f"registry: kazoo is not installed; {install_hint('zookeeper')}")
    if registry.username and not registry.password:
        yield "registry.password: registry.username needs a password"
    if isinstance(registry.token, str) and not re.fullmatch(r"[!-~]*", registry.token):
        yield "registry.token: expected printable ASCII without spaces"
    if not re.fullmatch(r"[A-Za-z0-9._:-]*", registry.host):
        yield "registry.host: expected an address or a name, without a port"

    if registry.config_key and registry.kind not in ("etcd", "consul", "nacos"):
        yield "registry.config_key: only etcd, Consul and Nacos hold a node's configuration"
    elif registry.config_key and not registry.config_key.lower().endswith((".yaml", ".yml", ".json", ".toml", ".xml")):
        yield "registry.config_key: expected a name that ends in .yaml, .json, .toml or .xml"
    yield from _check_external_services(registry)


def _check_external_services(registry: Registry) -> Iterator[str]:
    for index, service in enumerate(registry.services):
        key = f"registry.services[{index}]"
        if service.protocol == "grpc" and find_spec("h2") is None:
            yield MissingResource(f"{key}.protocol: h2 is not installed; {install_hint('grpc')}")
        for number, procedure in enumerate(service.procedures):
            if service.protocol == "rpcx" and not re.fullmatch(r"/.+/[^/]+", procedure.path):
                yield f"{key}.procedures[{number}].path: expected /SERVICE/METHOD, such as /Greeter/Hello"
            try:
                check_name(procedure.name)
            except BadName as error:
                yield f"{key}.procedures[{number}].name: {error}"
            if procedure.name.startswith("$"):
                yield f"{key}.procedures[{number}].name: names that begin with $ are reserved for the server"
