"""The configuration: frozen, validated structs with every default and every limit, units in the names.

node                                    ``Config``, the whole of it, and its small sections; handed on here
api, auth, cluster, cluster_keys,       the large sections, one module each
cluster_messages, direct, history, kcp,
last_values, mqtt, queues, quic, redis,
schedules, sessions, store, tracing, udp,
webhooks
types                                   the types of the values
load                                    ``load``: a file and the environment become a ``Config``
files, env, shape, mistakes             its parts: YAML, TOML and JSON; variables; what is expected; messages

Checks across settings are in ``relay.node.checks.config``. The page ``docs/configuration.md`` and the JSON Schema are
made from the structs.
"""

from relay.config.api import Api
from relay.config.auth import Auth
from relay.config.centrifuge import Centrifuge
from relay.config.cluster import Cluster
from relay.config.history import ChannelHistory, HistoryLimits
from relay.config.kcp import Kcp
from relay.config.last_values import LastValues
from relay.config.mqtt import Mqtt
from relay.config.node import (
    ChannelRule,
    Config,
    Handlers,
    Http,
    Level,
    Limits,
    Listener,
    Log,
    Proxies,
    Secure,
    Slow,
    SlowPolicy,
    WebSocket,
)
from relay.config.queues import PushRule, QueueLimits, QueueRule
from relay.config.quic import Quic
from relay.config.redis import Redis
from relay.config.sessions import StoredSessions
from relay.config.store import Store
from relay.config.timing import Timing
from relay.config.tls import Tls
from relay.config.tracing import Tracing
from relay.config.types import NAME_BYTES_MAX, Count, Name, Positive, PositiveSeconds, Seconds, Section, Text
from relay.config.udp import Udp
from relay.config.wamp import Wamp
from relay.config.webhooks import Webhook

__all__ = [
    "NAME_BYTES_MAX",
    "Api",
    "Auth",
    "Centrifuge",
    "ChannelHistory",
    "ChannelRule",
    "Cluster",
    "Config",
    "Count",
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
    "Name",
    "Positive",
    "PositiveSeconds",
    "Proxies",
    "PushRule",
    "QueueLimits",
    "QueueRule",
    "Quic",
    "Redis",
    "Seconds",
    "Section",
    "Secure",
    "Slow",
    "SlowPolicy",
    "Store",
    "StoredSessions",
    "Text",
    "Timing",
    "Tls",
    "Tracing",
    "Udp",
    "Wamp",
    "WebSocket",
    "Webhook",
]
