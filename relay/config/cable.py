"""Settings for the Cable protocol: a listener's ``cable`` section."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Name, Secret, Section

To = Literal["user", "channel", "all", "procedure", "none"]


class CableKind(Section, frozen=True, kw_only=True):
    """The routing rule for one kind of Cable message."""

    kind: Annotated[int, Meta(ge=0, le=255, description="number of the message kind")]
    to: Annotated[
        To,
        Meta(
            description="destination: the user or channel that the message names, all sessions, the procedure "
            "`cable.KIND`, or none"
        ),
    ]


class CableCopy(Section, frozen=True, kw_only=True):
    """Publishes a copy of every client message of one kind to a channel.

    A bridge can then write the copies to Kafka.
    """

    kind: Annotated[int, Meta(ge=0, le=255, description="number of the message kind")]
    channel: Annotated[Name, Meta(description="channel for the copies; senders need permission to publish there")]


class Cable(Section, frozen=True, kw_only=True):
    """Options for Cable clients and back ends. See docs/integrations/cable.md."""

    kinds: Annotated[
        tuple[CableKind, ...],
        Meta(
            description="routing rules by message kind; empty: a message goes to the user or channel that it names, "
            "or else to the procedure `cable.KIND`"
        ),
    ] = ()
    copies: Annotated[tuple[CableCopy, ...], Meta(description="kinds of message that are also published")] = ()
    shared_password: Annotated[
        Secret,
        Meta(description="password that all clients must send; they then count as anonymous. Empty: none"),
    ] = ""
    passwords: Annotated[
        bool, Meta(description="false: ignore the password in CONNECT and treat all clients as anonymous")
    ] = True
