"""The configuration, as frozen and validated structs that define every default and limit.

The module ``node`` defines ``Config``, the root of the configuration. Most sections are defined in a module of the same
name, and ``types`` defines the value types that they share. ``loader`` builds a ``Config`` from a file and the
environment, and ``imports`` converts the files of other servers.

The checks that involve more than one setting are in ``relay.node.checks.config``. ``docs/reference/configuration.md``
and the JSON Schema are generated from the structs.

The modules of this package do not use ``from __future__ import annotations``. With that import, msgspec would compile
and evaluate each setting's annotation several times, and a node would take 10% longer to start.

Sections:
    listener, tls, udp, kcp, quic              a listener and its transport
    wamp, mqtt, grpc                           standard protocols
    centrifuge, _centrifuge_namespace          Centrifuge
    cable, due, fabrica, majula, teleport      the protocols of other systems
    auth, api, _credentials, _procedures       logins and API keys
    _permit_sections, _permission_lists        permissions, and their flat form
    limits, user_budget, timing                resource limits and timeouts
    store, history, last_values, sessions      what is stored
    queues, schedules                          jobs
    key_groups, config_sources, _local_access  keys and documents
    components, rooms                          code inside the node
    cluster, mesh, redis, registry             several nodes
    bridges, webhooks, _http_hooks             brokers, and the application's endpoints
    egress_proxy, _client_tls                  outgoing connections
    direct, tunnels, file_store, proxy         direct paths, tunnels, files and the reverse proxy
    log_export, tracing                        telemetry

Values:
    _markers                                   declare how a setting reloads, and whether it is a path or an address
    quantities                                 numbers with units
    addresses, endpoints, _server_address      addresses to listen on or to dial
    _broker_url, _redis_url                    the URLs that hosting providers hand out
"""

from relay.config.api import Api
from relay.config.auth import Auth
from relay.config.centrifuge import Centrifuge
from relay.config.cluster import Cluster
from relay.config.history import ChannelHistory, HistoryLimits
from relay.config.kcp import Kcp
from relay.config.last_values import LastValues
from relay.config.limits import Limits, Slow, SlowPolicy
from relay.config.listener import Http, Listener, Proxies, Secure, WebSocket
from relay.config.mqtt import Mqtt
from relay.config.node import ChannelRule, Config, Handlers, Level, Log
from relay.config.queues import PushRule, QueueLimits, QueueRule
from relay.config.quic import Quic
from relay.config.redis import Redis
from relay.config.sessions import StoredSessions
from relay.config.store import Store
from relay.config.timing import Timing
from relay.config.tls import Tls
from relay.config.tracing import Tracing
from relay.config.udp import Udp
from relay.config.wamp import Wamp
from relay.config.webhooks import Webhook

__all__ = [
    "Api",
    "Auth",
    "Centrifuge",
    "ChannelHistory",
    "ChannelRule",
    "Cluster",
    "Config",
    "Handlers",
    "HistoryLimits",
    "Http",
    "Kcp",
    "LastValues",
    "Level",
    "Limits",
    "Listener",
    "Log",
    "Mqtt",
    "Proxies",
    "PushRule",
    "QueueLimits",
    "QueueRule",
    "Quic",
    "Redis",
    "Secure",
    "Slow",
    "SlowPolicy",
    "Store",
    "StoredSessions",
    "Timing",
    "Tls",
    "Tracing",
    "Udp",
    "Wamp",
    "WebSocket",
    "Webhook",
]
