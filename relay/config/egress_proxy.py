"""Settings for sending HTTP requests through a forward proxy: the ``egress_proxy`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config._markers import DIALED
from relay.config.types import SecretRef, Section, Text


class EgressProxy(Section, frozen=True, kw_only=True):
    """A proxy for the requests of hooks, webhooks, `auth.http`, `jwks_url`, `log.otlp` and `tracing`.

    See docs/deployment/outgoing-connections.md#an-egress-proxy.
    """

    url: Annotated[
        Text | SecretRef,
        Meta(description="`http://` or `https://` URL of the proxy, with `USER:PASSWORD@` if it needs a login"),
        DIALED,
    ]
    direct: Annotated[
        tuple[Text, ...],
        Meta(
            description="hosts that relay reaches without the proxy: names, which include their subdomains, IP "
            "addresses and networks (CIDR); loopback and link-local addresses are always direct"
        ),
    ] = ()
