"""The section ``registry`` of the configuration: a server that knows who is there."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta

from relay.config.types import Name, Percent, Positive, PositiveSeconds, Secret, Section, Text

REGISTRY: Final = "registry"
"""In ``find``: look there."""
SERVERS: Final = {
    "etcd": "http://127.0.0.1:2379", "consul": "http://127.0.0.1:8500", "zookeeper": "127.0.0.1:2181",
    "kubernetes": "https://kubernetes.default.svc",
}  # fmt: skip
ACCOUNT: Final = "/var/run/secrets/kubernetes.io/serviceaccount"
"""Where a pod finds its token, its namespace, and the certificate of the API."""
SERVICE_PATTERN: Final = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,252}\Z"
_PATH: Final = r"^/[!-~]*\Z"


class ServiceProcedure(Section, frozen=True, kw_only=True):
    """One procedure that a service provides."""

    name: Annotated[Name, Meta(description="the name by which clients call it")]
    path: Annotated[
        str, Meta(pattern=_PATH, description="where relay posts the call; for gRPC `/PACKAGE.SERVICE/METHOD`")
    ]


class OutsideService(Section, frozen=True, kw_only=True):
    """A service outside relay whose instances are in the registry."""

    name: Annotated[str, Meta(pattern=SERVICE_PATTERN, description="its name in the registry")]
    procedures: Annotated[tuple[ServiceProcedure, ...], Meta(min_length=1, description="what it provides")]
    protocol: Annotated[Literal["http", "grpc"], Meta(description="how relay calls it")] = "http"
    tls: Annotated[bool, Meta(description="connect with TLS; certificates must name the instances' addresses")] = False
    ca: Annotated[str, Meta(description="PEM file with the authorities of these; empty: the system's")] = ""
    port_name: Annotated[str, Meta(description="Kubernetes: the name of the port; empty: the first")] = ""
    health: Annotated[
        str,
        Meta(
            pattern=rf"^\Z|{_PATH}",
            description="path that relay asks each instance for every `look_s`; for gRPC "
            "`/grpc.health.v1.Health/Check`. Empty: an instance is taken to be well until a connection fails",
        ),
    ] = ""
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for a call")] = 30.0
    calls_max: Annotated[Positive, Meta(description="calls under way from this node; more fail as `full`")] = 256
    client_percent: Annotated[
        Percent, Meta(description="part of `calls_max`, less the calls of others, that one user may have under way")
    ] = 90
    reply_bytes_max: Annotated[Positive, Meta(description="largest answer")] = 262_144


class Registry(Section, frozen=True, kw_only=True):
    """A server in which nodes and services register, and which may hold the configuration; `docs/bridges.md`."""

    kind: Annotated[Literal["etcd", "consul", "zookeeper", "kubernetes"], Meta(description="what it is")]
    servers: Annotated[
        tuple[Text, ...],
        Meta(
            description="URLs, for ZooKeeper `HOST:PORT`; relay goes on to the next when one fails. None: the usual "
            "port on this machine, for Kubernetes the pod's own API"
        ),
    ] = ()
    username: Annotated[str, Meta(description="etcd, ZooKeeper: the user")] = ""
    password: Annotated[Secret, Meta(description="the user's password")] = ""
    token: Annotated[Secret, Meta(description="Consul: an ACL token. Kubernetes: a token; empty: the pod's")] = ""
    ca: Annotated[
        str, Meta(description="PEM file with the authorities for `https`; empty: the system's, or the pod's")
    ] = ""
    prefix: Annotated[
        str, Meta(pattern=r"^(/[A-Za-z0-9._-]+)+\Z", description="etcd, ZooKeeper: instances are at `PREFIX/NAME/ID`")
    ] = "/services"
    namespace: Annotated[
        str, Meta(pattern=r"^[a-z0-9-]*\Z", description="Kubernetes: of the services; empty: the pod's")
    ] = ""
    port_name: Annotated[str, Meta(description="Kubernetes: the name of the nodes' port; empty: the first")] = ""
    host: Annotated[
        str,
        Meta(description="the address that this node registers; empty: the one from which it reaches the registry"),
    ] = ""
    zone: Annotated[str, Meta(description="this node's zone: it prefers instances of services there")] = ""
    region: Annotated[str, Meta(description="this node's region: it prefers instances there to others")] = ""
    look_s: Annotated[PositiveSeconds, Meta(description="interval for asking the registry, and for health")] = 2.0
    ttl_s: Annotated[float, Meta(ge=2, le=3600, description="a node that dies stays registered for this long")] = 10.0
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for a question, and a check of health")] = 3.0
    instances_max: Annotated[Positive, Meta(description="instances of one service; relay leaves out others")] = 1024
    answer_bytes_max: Annotated[Positive, Meta(description="largest answer of the registry")] = 4_194_304
    config_key: Annotated[
        str,
        Meta(
            description="etcd, Consul: a key with the rest of this configuration, which relay follows; its name ends "
            "in `.yaml`, `.json` or `.toml`"
        ),
    ] = ""
    services: Annotated[tuple[OutsideService, ...], Meta(description="services that provide procedures")] = ()

    @property
    def addresses(self) -> tuple[str, ...]:
        """``servers``, or the usual one."""
        return self.servers or (SERVERS[self.kind],)
