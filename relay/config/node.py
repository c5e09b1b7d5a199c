"""``Config``, the root of a node's configuration, and the sections that are too small for a module of their own."""

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from relay.config._http_hooks import HttpHook
from relay.config._markers import INPUT_PATH, LIVE, NEEDS_RESTART, NOT_PRIVATE, OUTPUT_PATH, private_entries
from relay.config.api import Api
from relay.config.auth import Auth
from relay.config.bridges import Bridge, Bus
from relay.config.cluster import Cluster
from relay.config.components import Component
from relay.config.config_sources import ConfigSource
from relay.config.direct import Direct
from relay.config.due import DueCluster
from relay.config.egress_proxy import EgressProxy
from relay.config.file_store import UPLOAD_FILES, FileStore
from relay.config.grpc import INSTALLED as GRPC_INSTALLED
from relay.config.history import ChannelHistory, HistoryLimits
from relay.config.key_groups import KEY_GROUPS_MAX, KeyGroup
from relay.config.last_values import LastValues
from relay.config.limits import Limits, Slow, SlowPolicy
from relay.config.listener import Listener
from relay.config.log_export import OtlpLogs, Syslog
from relay.config.majula import Majula
from relay.config.mesh import Mesh
from relay.config.proxy import Proxy
from relay.config.queues import PushRule, QueueLimits, QueueRule
from relay.config.redis import Redis
from relay.config.registry import Registry
from relay.config.rooms import Rooms
from relay.config.schedules import Schedule
from relay.config.sessions import StoredSessions
from relay.config.store import Store
from relay.config.teleport import TeleportServer
from relay.config.timing import Timing
from relay.config.tracing import Tracing
from relay.config.tunnels import Tunnels
from relay.config.types import Count, Name, Positive, Seconds, Section, Text
from relay.config.user_budget import UserBudget
from relay.config.webhooks import Webhook

Level = Literal["debug", "info", "warn", "error", "critical"]
_GRPC = ("grpc",) if GRPC_INSTALLED else ()

DATA_ENTRIES: Final = (
    "charts.bin",
    "cluster",
    "cluster/log",
    "cluster/slots",
    "cluster/snapshots",
    "cluster.recovering",
    *(f"files/{pattern}" for pattern in UPLOAD_FILES),
    "files.path",
    "identity.key",
    "member",
    "node.id",
    "plugin-jobs-*.running",
    "proxy",
    "registry",
    "relay-*.backup",
    "relay-*.db",
    "revoked.jsonl",
    "schedule-progress.json",
    "schedules.json",
    "source-sessions.shared",
    "source-topics.json",
    "spill-*",
    "start-errors-*.json",
)
"""Glob patterns for what a node keeps in its data directory, apart from ``store.file`` and its side files.

The parts of ``cluster`` are listed because each may be a link to another disk.
"""


class ChannelRule(Section, frozen=True, kw_only=True):
    """Options for the channels that match a pattern. The first matching rule applies."""

    pattern: Annotated[Name, Meta(description="name or pattern of channels")]
    echo: Annotated[bool, Meta(description="also deliver publications to their publisher, if it is subscribed")] = True
    presence: Annotated[bool, Meta(description="let clients list the members and receive join and leave events")] = True
    presence_grace_s: Annotated[Seconds | None, Meta(description="replaces `timing.presence_grace_s`")] = None
    joined_left: Annotated[
        bool,
        Meta(
            description="send join and leave events to members; turn it off for large channels, whose member count "
            "remains available"
        ),
    ] = True
    slow: Annotated[SlowPolicy | None, Meta(description="policy for slow receivers; replaces the listener's")] = None
    timestamp: Annotated[bool, Meta(description="add to each event the time at which relay accepted it")] = False
    retained: Annotated[
        bool,
        Meta(description="treat every publication as the channel's last value, as if it had the flag `retained`"),
    ] = False
    subscribe_for: Annotated[tuple[Name, ...], Meta(description="users whose sessions are always subscribed")] = ()
    history: Annotated[
        ChannelHistory | None, Meta(description="keep publications, so that clients get what they missed")
    ] = None


class Handlers(Section, frozen=True, kw_only=True):
    """Settings for plugins and application handlers."""

    plugins: Annotated[
        tuple[Text, ...],
        Meta(description="plugins as `module:attribute`, in addition to those that twisted.plugin finds"),
    ] = ()
    discover: Annotated[bool, Meta(description="use the plugins that twisted.plugin finds")] = True
    start_wait_s: Annotated[
        Seconds,
        Meta(
            description="`/readyz` and systemd's notification wait this long for plugins to start and components to "
            "join; after that, the node is ready and reports a problem"
        ),
    ] = 60.0
    light_election_timeout_s: Annotated[
        float,
        Meta(
            ge=0.1,
            le=3600,
            description="another node takes over a `@singleton(light=True)` task once its leader has been silent for "
            "this long; give all nodes the same value",
        ),
    ] = 1.5
    export_metrics: Annotated[
        bool,
        Meta(description="`/metrics` includes the application's metrics in `prometheus_client`'s default registry"),
    ] = True
    costly_body_bytes_max: Annotated[
        Positive | None,
        Meta(
            description="largest value that is validated with a pydantic model whose refusal can exhaust the memory; "
            "it also limits the depth; null: no limit. See docs/reference/typed-values.md"
        ),
    ] = 16_384
    working_directory: Annotated[
        str,
        Meta(
            description="working directory of plugins and components; relay's own paths stay relative to the "
            "directory in which it was started; empty: that directory"
        ),
        INPUT_PATH,
        NOT_PRIVATE,
    ] = ""
    slow_operation_ms: Annotated[
        Positive, Meta(description="a hook or handler that runs longer than this is logged")
    ] = 100
    running_max: Annotated[Positive, Meta(description="handlers that may run concurrently")] = 10_000
    running_per_client_max: Annotated[
        Count,
        Meta(description="handlers that a process may run for one user, or one session without a user; 0: no limit"),
    ] = 1000
    hook_timeout_s: Annotated[
        Seconds,
        Meta(description="a plugin's hook is cancelled after this time, and refuses what it guards; 0: never"),
    ] = 30.0


_TWISTED_LEVELS: dict[str, Level] = {"twisted": "warn", "log_legacy": "warn"}


class Log(Section, frozen=True, kw_only=True):
    """Log format, destination and levels."""

    format: Annotated[
        Literal["text", "json"], Meta(description="one line of text per entry, or one JSON object"), NEEDS_RESTART
    ] = "text"
    file: Annotated[
        str,
        Meta(description="log file; relay reopens it after it was renamed or removed; empty: standard output"),
        NEEDS_RESTART,
        OUTPUT_PATH,
    ] = ""
    level: Annotated[
        Level, Meta(description="lowest level that is written, unless a plugin's own `logging` handler asks for more")
    ] = "info"
    levels: Annotated[
        dict[str, Level],
        Meta(description="levels for individual loggers, by the name at the start of their lines: `relay.core: debug`"),
    ] = msgspec.field(default_factory=_TWISTED_LEVELS.copy)
    extra_fields: Annotated[
        bool, Meta(description="JSON entries and their exports include the `extra` fields of Python's `logging`")
    ] = True
    syslog: Annotated[Syslog | None, Meta(description="also send the log to a syslog server"), NEEDS_RESTART] = None
    otlp: Annotated[
        OtlpLogs | None, Meta(description="also send the log to an OpenTelemetry collector"), NEEDS_RESTART
    ] = None

    def __post_init__(self) -> None:
        # Naming a logger of one's own must not bring Twisted's routine notices into the log.
        msgspec.structs.force_setattr(self, "levels", _TWISTED_LEVELS | self.levels)


class Config(Section, frozen=True, kw_only=True):
    """The configuration of one node."""

    data: Annotated[
        Text,
        Meta(description="data directory; relay creates it if it is missing"),
        OUTPUT_PATH,
        private_entries(*DATA_ENTRIES),
    ] = "./relay-data"
    node_name: Annotated[
        str,
        Meta(
            max_length=255,
            description="this node's name in the console and in `relay cluster status`; empty: the host's name and the "
            "start of the node's ID",
        ),
    ] = ""
    reactor: Annotated[
        Text,
        Meta(
            description="event loop: `auto` (relay's own if uvloop is installed, else Twisted's), `uv`, `epoll`, or "
            "another of Twisted's"
        ),
    ] = "auto"
    workers: Annotated[
        Annotated[int, Meta(ge=1, le=64)] | Literal["auto"],
        Meta(description="number of processes, or `auto` for one per usable core; see docs/deployment/workers.md"),
    ] = 1
    addresses: Annotated[
        tuple[Text, ...],
        Meta(description="addresses under which clients reach the node; clients learn them when they connect"),
        LIVE,
    ] = ()
    listeners: Annotated[
        tuple[Listener, ...], Meta(description="ports and sockets on which the node listens"), LIVE
    ] = (
        Listener(
            name="web",
            address="tcp:8080:interface=127.0.0.1",
            protocols=("http", "websocket", "wamp", "mqtt", "centrifuge", *_GRPC),
        ),
        Listener(name="stream", address="tcp:8000:interface=127.0.0.1", protocols=("relay", "wamp", "mqtt", *_GRPC)),
    )
    standby_listeners: Annotated[
        tuple[Listener, ...],
        Meta(
            description="listeners that stay closed until `relay listener start NAME` opens them; their certificates "
            "and addresses are checked then"
        ),
        LIVE,
    ] = ()
    auth: Annotated[Auth, LIVE] = Auth()
    api: Annotated[Api, LIVE] = Api()
    limits: Annotated[Limits, LIVE] = Limits()
    user_budget: Annotated[
        UserBudget | None,
        Meta(description="limit what each user may store and hold, so that none blocks the others"),
        LIVE,
    ] = None
    timing: Annotated[Timing, LIVE] = Timing()
    slow: Annotated[Slow, LIVE] = Slow()
    channels: Annotated[tuple[ChannelRule, ...], Meta(description="options of channels by name"), LIVE] = (
        ChannelRule(pattern="lobby", history=ChannelHistory()),
    )
    history: Annotated[HistoryLimits, LIVE] = HistoryLimits()
    last_values: Annotated[LastValues, LIVE] = LastValues()
    queues: Annotated[tuple[QueueRule, ...], Meta(description="options of queues by name"), LIVE] = ()
    pushes: Annotated[tuple[PushRule, ...], Meta(description="options of pushes to users by name"), LIVE] = ()
    queue_limits: Annotated[QueueLimits, LIVE] = QueueLimits()
    schedules: Annotated[
        tuple[Schedule, ...], Meta(description="messages that relay puts into queues at regular times"), LIVE
    ] = ()
    store: Store = Store()
    key_groups: Annotated[
        tuple[KeyGroup, ...],
        Meta(max_length=KEY_GROUPS_MAX, description="further spaces of keys and locks, each with its own quota"),
    ] = ()
    stored_sessions: Annotated[StoredSessions, LIVE] = StoredSessions()
    webhooks: Annotated[
        tuple[Webhook, ...], Meta(description="URLs that relay notifies of sessions, users and members"), LIVE
    ] = ()
    http_hooks: Annotated[
        tuple[HttpHook, ...], Meta(description="URLs that approve subscriptions and publications, and answer calls")
    ] = ()
    egress_proxy: Annotated[
        EgressProxy | None, Meta(description="send the requests to your URLs and collectors through a proxy")
    ] = None
    handlers: Handlers = Handlers()
    components: Annotated[tuple[Component, ...], Meta(description="Autobahn components that run inside the node")] = ()
    config_sources: Annotated[
        tuple[ConfigSource, ...], Meta(description="directories and registry prefixes that `$config` mirrors")
    ] = ()
    plugin_settings: Annotated[
        dict[str, dict[str, Any]],
        Meta(description="settings of application plugins, by the plugin's name; see docs/guides/plugins.md"),
        LIVE,
    ] = msgspec.field(default_factory=dict)
    protocol_settings: Annotated[
        dict[str, dict[str, Any]],
        Meta(description="settings of protocol plugins, by protocol; see docs/guides/custom-protocols.md"),
        LIVE,
    ] = msgspec.field(default_factory=dict)
    direct: Annotated[Direct, LIVE] = Direct()
    proxy: Annotated[Proxy, LIVE] = Proxy()
    files: Annotated[FileStore | None, Meta(description="store files for offline users")] = None
    tunnels: Annotated[
        Tunnels | None, Meta(description="let clients expose their services through this node"), LIVE
    ] = None
    rooms: Annotated[Rooms, LIVE] = Rooms()
    majula: Majula = Majula()
    cluster: Annotated[Cluster | None, Meta(description="makes this node a member of a cluster")] = None
    mesh: Annotated[Mesh | None, Meta(description="find other nodes and serve clients together, without a cluster")] = (
        None
    )
    redis: Annotated[
        Redis | None, Meta(description="share messages with other nodes through a Redis, without a cluster")
    ] = None
    registry: Annotated[
        Registry | None, Meta(description="find nodes, services and the configuration in a registry")
    ] = None
    bus: Annotated[
        Bus | None, Meta(description="share messages with other nodes through NATS, Kafka, RabbitMQ or Redis")
    ] = None
    bridges: Annotated[
        tuple[Bridge, ...], Meta(description="brokers from which relay takes messages, and to which it sends them")
    ] = ()
    due_cluster: Annotated[DueCluster | None, Meta(description="work with gates or nodes of due")] = None
    teleport_servers: Annotated[
        tuple[TeleportServer, ...], Meta(description="Teleport and erpc servers that provide procedures")
    ] = ()
    offline: Annotated[
        bool, Meta(description="report the node as draining, so that load balancers send it no new clients"), LIVE
    ] = False
    log: Annotated[Log, LIVE] = Log()
    tracing: Annotated[Tracing | None, Meta(description="send traces of messages to OpenTelemetry"), LIVE] = None
