"""The configuration, as frozen and validated structs that define every default and limit.

The module ``node`` defines ``Config``, the root of the configuration. Most sections are defined in a module of the same
name, and ``types`` defines the value types that they share. ``loader`` builds a ``Config`` from a file and the
environment, and ``imports`` converts the files of other servers.

The checks that involve more than one setting are in ``relay.node.checks.config``. ``docs/reference/configuration.md``
and the JSON Schema are generated from the structs.

The modules of this package do not use ``from __future__ import annotations``. With that import, msgspec would compile
and evaluate each setting's annotation several times, and a node would take 10% longer to start.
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
