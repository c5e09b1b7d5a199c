"""Settings for TLS: a listener's ``tls`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config._markers import INPUT_PATH, NOT_PRIVATE, private_entries
from relay.config.types import PositiveSeconds, Secret, Section, Text


class Tls(Section, frozen=True, kw_only=True):
    """A listener's TLS certificates. relay reloads the files when they change."""

    certificate: Annotated[
        Text,
        Meta(description="PEM file with the certificate and its intermediate certificates"),
        INPUT_PATH,
        NOT_PRIVATE,
    ]
    key: Annotated[Text, Meta(description="PEM file with the private key"), INPUT_PATH]
    directory: Annotated[
        str,
        Meta(
            description="directory with additional certificates, selected by SNI: `NAME.crt` with `NAME.key`, or "
            "`NAME/fullchain.pem` with `NAME/privkey.pem`"
        ),
        INPUT_PATH,
        private_entries("*.key", "*/privkey.pem"),
    ] = ""
    key_password: Annotated[Secret | None, Meta(description="password of an encrypted private key")] = None
    client_ca: Annotated[
        str,
        Meta(
            description="PEM file with the authorities that sign client certificates; empty: relay asks for no client "
            "certificates"
        ),
        INPUT_PATH,
        NOT_PRIVATE,
    ] = ""
    client_required: Annotated[bool, Meta(description="refuse clients without a certificate; needs `client_ca`")] = (
        False
    )
    plain: Annotated[bool, Meta(description="also accept connections without TLS on the same port")] = False
    reload_check_s: Annotated[PositiveSeconds, Meta(description="how often relay checks the files for changes")] = 10.0
