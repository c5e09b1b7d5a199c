"""The sections ``bridges`` and ``bus``: brokers that a company runs already."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from relay.config.cluster import ClusterMessages
from relay.config.types import Count, Name, Percent, Positive, PositiveSeconds, Secret, Section, Text

Word = Annotated[str, Meta(pattern="^[A-Za-z0-9][A-Za-z0-9_-]{0,47}$")]
"""What every broker takes as a part of its names."""


class BrokerTls(Section, frozen=True, kw_only=True):
    """TLS to a broker; its certificate and name are always checked."""

    ca: Annotated[str, Meta(description="PEM file with the authorities that sign it; empty: the system's")] = ""
    certificate: Annotated[str, Meta(description="PEM file with relay's own certificate; empty: none")] = ""
    key: Annotated[str, Meta(description="PEM file with the key of `certificate`")] = ""


class Broker(Section, frozen=True, kw_only=True):
    """How a broker is reached."""

    kind: str
    servers: Annotated[tuple[Text, ...], Meta(min_length=1, description="`HOST:PORT` of each server, tried in turn")]
    group: Annotated[
        Word,
        Meta(description="begins the names that relay uses in the broker; nodes with the same one work together"),
    ] = "relay"
    username: Annotated[str, Meta(description="user name; empty: none, for RabbitMQ `guest`")] = ""
    password: Annotated[Secret, Meta(description="password; for NATS without `username`, the token")] = ""
    tls: Annotated[BrokerTls | None, Meta(description="TLS; without this section, nothing is encrypted")] = None
    virtual_host: Annotated[Text, Meta(description="RabbitMQ: the virtual host")] = "/"
    options: Annotated[
        dict[str, str], Meta(description="Kafka: further properties of librdkafka, such as `sasl.mechanism`")
    ] = msgspec.field(default_factory=dict)
    timeout_s: Annotated[
        float, Meta(ge=1, le=300, description="relay connects anew after this long without an answer")
    ] = 10.0


class Route(Section, frozen=True, kw_only=True):
    """What sources and sinks have in common."""

    name: Annotated[
        Word,
        Meta(description="unique among all sources and sinks; positions and waiting messages are kept under it"),
    ]
    realm: Annotated[Name, Meta(description="realm on relay's side")] = "default"
    exchange: Annotated[
        str, Meta(description="RabbitMQ: `topic` is a routing key of this exchange; empty: it is a queue")
    ] = ""
    jetstream: Annotated[bool, Meta(description="NATS: use the stream that has the subject; off: core NATS")] = True
    dead_topic: Annotated[
        str, Meta(description="where messages go that cannot ever be passed on; empty: they are counted and dropped")
    ] = ""
    batch_max: Annotated[int, Meta(ge=1, le=10_000, description="messages under way at once")] = 200
    retry_s_min: Annotated[
        PositiveSeconds, Meta(description="wait after a failure, partly random; doubles with each further one")
    ] = 0.1
    retry_s_max: Annotated[PositiveSeconds, Meta(description="longest wait")] = 5.0


class Source(Route, frozen=True, kw_only=True):
    """From the broker into relay: give one of `channel`, `queue` and `user`. They are templates: docs/bridges.md."""

    topic: Annotated[Text, Meta(description="topic, subject or queue in the broker, with the broker's wildcards")]
    channel: Annotated[str, Meta(description="publish on this channel")] = ""
    queue: Annotated[str, Meta(description="put into this queue")] = ""
    user: Annotated[str, Meta(description="push to this user")] = ""
    inbox: Annotated[bool, Meta(description="store pushes in the user's inbox; off: only sessions get them")] = True
    route: Annotated[Text, Meta(description="name of the message in a queue or for a user")] = "{topic}"
    codec: Annotated[
        Literal["auto", "json", "text", "raw"],
        Meta(description="what bodies are; `auto`: JSON objects and arrays, else text, else bytes"),
    ] = "auto"
    start: Annotated[
        Literal["earliest", "latest"], Meta(description="Kafka, JetStream: where a source begins the first time")
    ] = "earliest"
    own: Annotated[bool, Meta(description="also take what sinks of the same `group` have written")] = False


class Sink(Route, frozen=True, kw_only=True):
    """From relay to the broker: give one of `channel`, `queue` and `events`."""

    channel: Annotated[str, Meta(description="send what is published on the channels of this name or pattern")] = ""
    queue: Annotated[str, Meta(description="consume this queue")] = ""
    events: Annotated[
        dict[str, Text], Meta(description="events as webhooks have them, each with its topic: `user_online: user-up`")
    ] = msgspec.field(default_factory=dict)
    topic: Annotated[Text, Meta(description="template of the topic for `channel` and `queue`")] = "{name}"
    key: Annotated[
        str,
        Meta(
            description="template of the key, for which the order is kept; empty: the channel, the `ordering_key` in "
            "a queue, the channel or user of an event"
        ),
    ] = ""
    transactions: Annotated[bool, Meta(description="Kafka: write each batch as a transaction")] = False
    pending_max: Annotated[Positive, Meta(description="messages in the outbox; more are dropped and counted")] = 100_000
    pending_bytes_max: Annotated[Positive, Meta(description="bytes in the outbox; more are dropped and counted")] = (
        67_108_864
    )
    client_percent: Annotated[
        Percent, Meta(description="part of the outbox, less the messages of others, that one user may fill")
    ] = 90
    attempts_max: Annotated[
        Count, Meta(description="refusals after which a message in the outbox is dropped and counted; 0: no limit")
    ] = 0
    age_s_max: Annotated[
        PositiveSeconds, Meta(description="longest wait in the outbox; then a message is dropped and counted")
    ] = 259_200.0


class Bridge(Broker, frozen=True, kw_only=True):
    """A broker from which relay takes messages, and to which it sends them; `docs/bridges.md`."""

    kind: Annotated[Literal["kafka", "nats", "rabbitmq", "mqtt"], Meta(description="what it is")]
    sources: Annotated[tuple[Source, ...], Meta(description="what relay takes from it")] = ()
    sinks: Annotated[tuple[Sink, ...], Meta(description="what relay sends to it")] = ()


class Bus(Broker, frozen=True, kw_only=True):
    """A broker that carries the messages between nodes without a cluster; `docs/bridges.md`."""

    kind: Annotated[Literal["nats", "kafka", "rabbitmq", "redis"], Meta(description="what it is")]
    silent_s: Annotated[
        PositiveSeconds,
        Meta(description="a node that is not heard for this long is gone; until then relay keeps what is sent to it"),
    ] = 15.0
    nodes_max: Annotated[
        int, Meta(gt=0, le=1024, description="other nodes with which this one exchanges messages; more are left out")
    ] = 64
    messages: ClusterMessages = ClusterMessages()
