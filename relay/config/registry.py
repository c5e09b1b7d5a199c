"""Settings for service discovery: the ``registry`` section."""

from typing import Annotated, Final, Literal

from msgspec import Meta

from relay.config._markers import ADVANCED, DIALED, INPUT_PATH, NOT_PRIVATE
from relay.config.types import Name, Percent, Positive, PositiveSeconds, Secret, SecretRef, Section, Text

REGISTRY: Final = "registry"
"""The value in ``mesh.find`` or ``cluster.find`` that makes a node discover its peers through the registry."""
SERVERS: Final = {
    "etcd": "http://127.0.0.1:2379",
    "consul": "http://127.0.0.1:8500",
    "zookeeper": "127.0.0.1:2181",
    "kubernetes": "https://kubernetes.default.svc",
    "nacos": "http://127.0.0.1:8848/nacos",
    "servicecomb": "http://127.0.0.1:30100",
}
ACCOUNT: Final = "/var/run/secrets/kubernetes.io/serviceaccount"
"""The directory in which Kubernetes gives a pod its token, its namespace and the API server's certificate."""
SERVICE_PATTERN: Final = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,252}\Z"
_PATH: Final = r"^/[!-~]*\Z"


class ServiceProcedure(Section, frozen=True, kw_only=True):
    """One procedure that a service provides."""

    name: Annotated[Name, Meta(description="the name by which clients call it")]
    path: Annotated[
        str,
        Meta(
            pattern=_PATH,
            description="path to which relay posts the call; for gRPC `/PACKAGE.SERVICE/METHOD`, for rpcx "
            "`/SERVICE/METHOD`",
        ),
    ]


class OutsideService(Section, frozen=True, kw_only=True):
    """An external service whose instances are listed in the registry."""

    name: Annotated[str, Meta(pattern=SERVICE_PATTERN, description="the service's name in the registry")]
    procedures: Annotated[
        tuple[ServiceProcedure, ...], Meta(min_length=1, description="procedures that the service provides")
    ]
    protocol: Annotated[Literal["http", "grpc", "rpcx"], Meta(description="protocol for calling the service")] = "http"
    due_mesh: Annotated[
        bool, Meta(description="find the service among the mesh instances of due, instead of under its own name")
    ] = False
    tls: Annotated[bool, Meta(description="connect with TLS; certificates must name the instances' addresses")] = False
    ca: Annotated[
        str, Meta(description="PEM file with the trusted CA certificates; empty: the system's"), INPUT_PATH, NOT_PRIVATE
    ] = ""
    port_name: Annotated[
        str, Meta(description="Kubernetes: the name of the port. ServiceComb: the endpoint's scheme. Empty: the first")
    ] = ""
    health: Annotated[
        str,
        Meta(
            pattern=rf"^\Z|{_PATH}",
            description="path that relay polls on each instance every `look_s`; for gRPC "
            "`/grpc.health.v1.Health/Check`; for rpcx `/`, which sends a heartbeat. Empty: an instance counts as "
            "healthy until a connection fails",
        ),
    ] = ""
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for a call")] = 30.0
    calls_max: Annotated[Positive, Meta(description="calls in flight from this node; more fail as `full`")] = 256
    client_percent: Annotated[
        Percent, Meta(description="share of `calls_max` that one user may use, after subtracting other users' calls")
    ] = 90
    reply_bytes_max: Annotated[Positive, Meta(description="largest reply")] = 262_144


class Registry(Section, frozen=True, kw_only=True):
    """A service registry, used to discover nodes and services and to hold configuration. See
    `docs/integrations/service-discovery.md`."""

    kind: Annotated[
        Literal["etcd", "consul", "zookeeper", "kubernetes", "nacos", "servicecomb"],
        Meta(description="type of registry"),
    ]
    servers: Annotated[
        tuple[Text | SecretRef, ...],
        Meta(
            description="URLs, or `HOST:PORT` for ZooKeeper; relay tries the next when one fails. Empty: the default "
            "port on this host, or the pod's API server for Kubernetes"
        ),
        DIALED,
    ] = ()
    username: Annotated[str, Meta(description="etcd, ZooKeeper, Nacos, ServiceComb: the user")] = ""
    password: Annotated[Secret, Meta(description="the user's password")] = ""
    token: Annotated[Secret, Meta(description="Consul: an ACL token. Kubernetes: a token; empty: the pod's")] = ""
    ca: Annotated[
        str,
        Meta(description="PEM file with the trusted CA certificates for `https`; empty: the system's, or the pod's"),
        INPUT_PATH,
        NOT_PRIVATE,
    ] = ""
    prefix: Annotated[
        str, Meta(pattern=r"^(/[A-Za-z0-9._-]+)+\Z", description="etcd, ZooKeeper: instances are at `PREFIX/NAME/ID`")
    ] = "/services"
    namespace: Annotated[
        str,
        Meta(
            pattern=r"^[A-Za-z0-9_-]*\Z",
            description="Kubernetes: namespace of the services; empty: the pod's. Nacos: the namespace ID; empty: the "
            "public one. ServiceComb: the project; empty: `default`",
        ),
    ] = ""
    group: Annotated[
        str,
        Meta(description="Nacos: the group; empty: `DEFAULT_GROUP`. ServiceComb: the application; empty: `default`"),
    ] = ""
    cluster: Annotated[
        str, Meta(description="Nacos: the cluster to search and to join; empty: search all, and join `DEFAULT`")
    ] = ""
    port_name: Annotated[str, Meta(description="Kubernetes: the name of the nodes' port; empty: the first")] = ""
    host: Annotated[
        str,
        Meta(description="the address that this node registers; empty: the one from which it reaches the registry"),
    ] = ""
    zone: Annotated[str, Meta(description="this node's zone; service instances in the same zone are preferred")] = ""
    region: Annotated[
        str, Meta(description="this node's region; service instances in the same region are preferred")
    ] = ""
    environment: Annotated[
        str,
        Meta(
            description="this node's environment, such as `staging`, in its entry. ServiceComb: services in this "
            "environment are found too"
        ),
    ] = ""
    weight: Annotated[
        int, Meta(ge=1, le=65_535, description="this node's weight in its entry, for load balancers that read it")
    ] = 1
    look_s: Annotated[PositiveSeconds, Meta(description="interval between registry polls and health checks")] = 2.0
    ttl_s: Annotated[float, Meta(ge=2, le=3600, description="a node that dies stays registered for this long")] = 10.0
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for a registry request or health check")] = 3.0
    instances_max: Annotated[Positive, Meta(description="instances of one service; any more are ignored"), ADVANCED] = (
        1024
    )
    answer_bytes_max: Annotated[
        Positive,
        Meta(description="largest response from a registry other than ZooKeeper; `config_sources` add a margin"),
    ] = 4_194_304
    config_key: Annotated[
        str,
        Meta(
            description="etcd, Consul, Nacos: key that holds the rest of this configuration, which relay watches for "
            "changes; its name must end in `.yaml`, `.json`, `.toml` or `.xml`"
        ),
    ] = ""
    services: Annotated[tuple[OutsideService, ...], Meta(description="services that provide procedures")] = ()

    @property
    def addresses(self) -> tuple[str, ...]:
        """The configured ``servers``, or the default address for this kind of registry."""
        return tuple(map(str, self.servers)) or (SERVERS[self.kind],)
