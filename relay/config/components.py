"""Settings for Autobahn components that run inside the node: the ``components`` section."""

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from relay.config._markers import INPUT_PATH, NOT_PRIVATE
from relay.config.types import Name, Seconds, Section, Text

TRUSTED_ROLE: Final = "trusted"
"""The role that has all permissions, unless the configuration defines it."""


class Component(Section, frozen=True, kw_only=True):
    """An Autobahn component that runs inside the node, in its first worker. See docs/integrations/components.md."""

    classname: Annotated[
        Text, Meta(description="subclass of Autobahn's `ApplicationSession` for Twisted, as `module:Class`")
    ]
    realm: Annotated[Name, Meta(description="realm that it joins")] = "default"
    role: Annotated[
        Name, Meta(description="its role: an entry of `auth.procedures.roles`, or `trusted` for all permissions")
    ] = TRUSTED_ROLE
    extra: Annotated[dict[str, Any], Meta(description="what it finds in `self.config.extra`")] = msgspec.field(
        default_factory=dict
    )
    conventions: Annotated[
        Literal["crossbar", "crossbar-exact"], Meta(description="as in the `wamp` section of a listener")
    ] = "crossbar"
    directory: Annotated[
        str,
        Meta(description="a directory to import it from, besides that of the configuration file"),
        INPUT_PATH,
        NOT_PRIVATE,
    ] = ""
    join_wait_s: Annotated[
        Seconds,
        Meta(
            description="the next component waits up to this long for this one's `onJoin` to end; 0: it does not wait"
        ),
    ] = 0.0
