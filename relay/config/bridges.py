"""Settings for external message brokers: the ``bridges`` and ``bus`` sections."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from relay.config._client_tls import ClientTls
from relay.config._markers import DIALED, DIALED_SECRET, INPUT_PATH
from relay.config.cluster import ClusterMessages
from relay.config.types import Count, Name, Percent, Positive, PositiveSeconds, Secret, SecretRef, Section, Text

Word = Annotated[str, Meta(pattern="^[A-Za-z0-9][A-Za-z0-9_-]{0,47}$")]
"""A string that is valid as part of a topic or queue name in every supported broker."""


class BrokerTls(ClientTls, frozen=True, kw_only=True):
    """TLS for the connection to a broker. The broker's certificate and host name are always verified."""

    first: Annotated[
        bool, Meta(description="NATS: start TLS before the server's greeting, for a server with `handshake_first`")
    ] = False


class Broker(Section, frozen=True, kw_only=True):
    """Connection settings for a broker."""

    kind: str
    servers: Annotated[
        tuple[Text | SecretRef, ...],
        Meta(min_length=1, description="`HOST:PORT` or URL of each server, tried in turn"),
        DIALED,
    ]
    group: Annotated[
        Word,
        Meta(description="prefix of the names that relay uses in the broker; nodes with the same group work together"),
    ] = "relay"
    username: Annotated[str, Meta(description="user name; empty: none, for RabbitMQ `guest`")] = ""
    password: Annotated[Secret, Meta(description="password; for NATS without `username`, the token")] = ""
    credentials: Annotated[
        str, Meta(description="NATS: credentials file (`.creds`), or file with an NKey seed; empty: none"), INPUT_PATH
    ] = ""
    tls: Annotated[BrokerTls | None, Meta(description="TLS; without this section, nothing is encrypted")] = None
    virtual_host: Annotated[Text, Meta(description="RabbitMQ: the virtual host")] = "/"
    options: Annotated[
        dict[str, str], Meta(description="Kafka: additional librdkafka properties, such as `sasl.mechanism`")
    ] = msgspec.field(default_factory=dict)
    timeout_s: Annotated[
        float, Meta(ge=1, le=300, description="relay reconnects after this long without a response")
    ] = 10.0


class Route(Section, frozen=True, kw_only=True):
    """Settings shared by sources and sinks."""

    name: Annotated[
        Word,
        Meta(
            description="name under which positions and pending messages are stored; unique among all sources and sinks"
        ),
    ]
    realm: Annotated[
        Name, Meta(description="realm on relay's side; for a PostgreSQL source, `*` lets each row name its own")
    ] = "default"
    exchange: Annotated[
        str, Meta(description="RabbitMQ: exchange for which `topic` is a routing key; empty: `topic` names a queue")
    ] = ""
    jetstream: Annotated[bool, Meta(description="NATS: use the stream that has the subject; off: core NATS")] = True
    dead_topic: Annotated[
        str,
        Meta(
            description="the broker's topic for undeliverable messages; empty: they stay in relay, or in PostgreSQL "
            "move to `TABLE_failed`"
        ),
    ] = ""
    keep_undeliverable: Annotated[
        bool,
        Meta(description="keep what no `dead_topic` takes in the queue `undeliverable.NAME`; off: drop and report it"),
    ] = True
    batch_max: Annotated[int, Meta(ge=1, le=10_000, description="messages in flight")] = 200
    retry_s_min: Annotated[
        PositiveSeconds, Meta(description="initial retry delay, with jitter; doubles after each failure")
    ] = 0.1
    retry_s_max: Annotated[PositiveSeconds, Meta(description="longest retry delay")] = 5.0


class Source(Route, frozen=True, kw_only=True):
    """Forwards messages from the broker into relay.

    Set exactly one of `channel`, `queue` and `user`. Its value is a template for the destination's name. See
    docs/integrations/brokers.md. In PostgreSQL, each row names its own destination; see docs/integrations/postgres.md.
    """

    topic: Annotated[
        Text, Meta(description="topic, subject or queue in the broker, with the broker's wildcards; PostgreSQL: table")
    ]
    channel: Annotated[str, Meta(description="publish on this channel")] = ""
    queue: Annotated[str, Meta(description="enqueue in this queue")] = ""
    user: Annotated[str, Meta(description="push to this user")] = ""
    inbox: Annotated[
        bool, Meta(description="store pushes in the user's inbox; off: deliver them only to current sessions")
    ] = True
    route: Annotated[Text, Meta(description="name of the message in a queue or for a user")] = "{topic}"
    codec: Annotated[
        Literal["auto", "json", "text", "raw"],
        Meta(
            description="encoding of message bodies; `auto`: JSON for objects and arrays, otherwise text if possible, "
            "otherwise bytes"
        ),
    ] = "auto"
    start: Annotated[
        Literal["earliest", "latest"], Meta(description="Kafka, JetStream: where a new source starts reading")
    ] = "earliest"
    queue_type: Annotated[
        Literal["default", "classic", "quorum"],
        Meta(description="RabbitMQ: type of the queue that is created for an `exchange`; `quorum` is replicated"),
    ] = "default"
    metadata: Annotated[dict[str, str], Meta(description="metadata to add to each message")] = msgspec.field(
        default_factory=dict
    )
    own: Annotated[bool, Meta(description="also consume messages written by sinks of the same `group`")] = False
    format: Annotated[
        Literal["relay", "centrifugo"], Meta(description="PostgreSQL: the API whose requests the rows hold")
    ] = "relay"
    poll_s: Annotated[float, Meta(gt=0, le=1, description="PostgreSQL: how often an empty table is queried")] = 0.1
    notify_channel: Annotated[
        str, Meta(description="PostgreSQL: `NOTIFY` channel that announces new rows; empty: only poll")
    ] = ""
    allow: Annotated[
        tuple[Literal["cancel_job", "log_out", "remove_from_channel"], ...],
        Meta(description="PostgreSQL: what rows may do besides sending messages"),
    ] = ()


class Sink(Route, frozen=True, kw_only=True):
    """Forwards messages from relay to the broker. Set one of `channel`, `queue` and `events`."""

    channel: Annotated[str, Meta(description="forward publications from the channels with this name or pattern")] = ""
    queue: Annotated[str, Meta(description="consume this queue")] = ""
    events: Annotated[
        dict[str, Text], Meta(description="webhook events to forward, each with its topic: `user_online: user-up`")
    ] = msgspec.field(default_factory=dict)
    topic: Annotated[Text, Meta(description="template of the topic for `channel` and `queue`")] = "{name}"
    key: Annotated[
        str,
        Meta(
            description="template of the key within which order is preserved; empty: the channel, a queue message's "
            "`ordering_key`, or an event's channel or user"
        ),
    ] = ""
    headers: Annotated[
        dict[str, str],
        Meta(description="Kafka: templates of additional headers; one is omitted if a message lacks its placeholder"),
    ] = msgspec.field(default_factory=dict)
    transactions: Annotated[bool, Meta(description="Kafka: write each batch as a transaction")] = False
    store_before_ack: Annotated[
        bool,
        Meta(
            description="acknowledge a durable publication, or a message that causes an `offline_message`, only once "
            "the outbox has stored it; off: a crash or a full outbox can lose it"
        ),
    ] = True
    pending_max: Annotated[Positive, Meta(description="messages in the outbox; more are refused or dropped")] = 100_000
    pending_bytes_max: Annotated[Positive, Meta(description="bytes in the outbox; more are refused or dropped")] = (
        67_108_864
    )
    client_percent: Annotated[
        Percent, Meta(description="share of the outbox that one user may fill, after subtracting other users' messages")
    ] = 90
    attempts_max: Annotated[
        Count, Meta(description="rejections after which a message in the outbox is dropped and counted; 0: no limit")
    ] = 0
    age_s_max: Annotated[
        PositiveSeconds, Meta(description="longest wait in the outbox; then a message is dropped and counted")
    ] = 259_200.0


class Bridge(Broker, frozen=True, kw_only=True):
    """A broker with which relay exchanges messages. See `docs/integrations/brokers.md`."""

    kind: Annotated[Literal["kafka", "nats", "rabbitmq", "mqtt", "postgres"], Meta(description="type of broker")]
    servers: Annotated[
        tuple[Text | SecretRef, ...],
        Meta(description="`HOST:PORT` or URL of each server, tried in turn; required except for PostgreSQL"),
        DIALED,
    ] = ()
    sources: Annotated[tuple[Source, ...], Meta(description="routes from the broker into relay")] = ()
    sinks: Annotated[tuple[Sink, ...], Meta(description="routes from relay to the broker")] = ()
    dsn: Annotated[
        Secret, Meta(description="PostgreSQL: connection URL or string, with the login and TLS options"), DIALED_SECRET
    ] = ""


class Bus(Broker, frozen=True, kw_only=True):
    """A broker that carries messages between nodes that are not in a cluster. See `docs/integrations/brokers.md`."""

    kind: Annotated[Literal["nats", "kafka", "rabbitmq", "redis"], Meta(description="type of broker")]
    silent_s: Annotated[
        PositiveSeconds,
        Meta(description="a node that is silent for this long counts as lost; until then, messages to it are buffered"),
    ] = 15.0
    nodes_max: Annotated[
        int, Meta(gt=0, le=1024, description="other nodes with which this one exchanges messages; any more are ignored")
    ] = 64
    messages: ClusterMessages = ClusterMessages()
