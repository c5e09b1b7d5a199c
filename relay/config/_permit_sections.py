"""The optional subsections of ``Permit``."""

from typing import Annotated

from msgspec import Meta

from relay.config.types import Name, Section


class SubscriberPermit(Section, frozen=True, kw_only=True):
    """Additional permissions on a channel, which apply while the session is subscribed to it by name."""

    publish: Annotated[tuple[Name, ...], Meta(description="channels to publish to")] = ()
    presence: Annotated[tuple[Name, ...], Meta(description="channels whose members are visible")] = ()
    join_leave: Annotated[
        tuple[Name, ...], Meta(description="channels whose join and leave events are visible, but not their members")
    ] = ()
    history: Annotated[tuple[Name, ...], Meta(description="channels whose history may be read")] = ()
    recover: Annotated[
        tuple[Name, ...], Meta(description="channels whose history may be replayed when subscribing, but not queried")
    ] = ()


class DeniedChannels(Section, frozen=True, kw_only=True):
    """Exceptions from the lists `publish` and `subscribe`."""

    publish: Annotated[tuple[Name, ...], Meta(description="channels that may not be published to")] = ()
    subscribe: Annotated[
        tuple[Name, ...], Meta(description="channels that may not be subscribed to, and that patterns skip")
    ] = ()
