"""The TLS settings that all outgoing connections have in common."""

from typing import Annotated

from msgspec import Meta

from relay.config._markers import INPUT_PATH, NOT_PRIVATE
from relay.config.types import Section


class ClientTls(Section, frozen=True, kw_only=True):
    """TLS for a connection that relay opens."""

    ca: Annotated[
        str, Meta(description="PEM file with the trusted CA certificates; empty: the system's"), INPUT_PATH, NOT_PRIVATE
    ] = ""
    certificate: Annotated[
        str,
        Meta(description="PEM file with relay's own certificate, followed by any intermediates; empty: none"),
        INPUT_PATH,
        NOT_PRIVATE,
    ] = ""
    key: Annotated[str, Meta(description="PEM file with the key of `certificate`"), INPUT_PATH] = ""
