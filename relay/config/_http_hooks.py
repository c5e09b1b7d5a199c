"""Settings for the application's HTTP endpoints: ``http_hooks``, and what they share with ``auth.http``."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._markers import DIALED
from relay.config.types import Name, Positive, PositiveSeconds, Secret, SecretRef, Section, Text

HttpToken = Annotated[str, Meta(pattern=r"^[A-Za-z0-9!#$%&'+.^_`|~-]+\Z")]


class StaticHeader(Section, frozen=True, kw_only=True):
    """A header that relay adds to each request."""

    name: Annotated[HttpToken, Meta(description="the header's name")]
    value: Annotated[Secret, Meta(description="the header's value")]


class EndpointSettings(Section, frozen=True, kw_only=True):
    """A URL at which the application decides about clients' requests."""

    url: Annotated[Text | SecretRef, Meta(description="`http://` or `https://` URL"), DIALED]
    secret: Annotated[Secret | None, Meta(description="bearer token that relay sends with each request")] = None
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for the response")] = 5.0
    pending_max: Annotated[Positive, Meta(description="concurrent requests")] = 256
    response_bytes_max: Annotated[Positive, Meta(description="largest response")] = 65_536
    headers: Annotated[
        tuple[HttpToken, ...], Meta(description="headers of the client's request to forward; `Cookie`: all cookies")
    ] = ()
    cookies: Annotated[tuple[HttpToken, ...], Meta(description="cookies of the client's request to forward")] = ()
    static_headers: Annotated[tuple[StaticHeader, ...], Meta(description="headers to add to each request")] = ()
    format: Annotated[
        Literal["relay", "centrifugo", "centrifugo-base64"], Meta(description="format of requests and responses")
    ] = "relay"


class HttpHook(EndpointSettings, frozen=True, kw_only=True):
    """A URL that decides about one kind of request. See docs/guides/http-hooks.md."""

    event: Annotated[Literal["subscribe", "publish", "call", "refresh"], Meta(description="the kind of request")]
    names: Annotated[
        tuple[Name, ...], Meta(min_length=1, description="channels or procedures; the first matching hook applies")
    ] = ("**",)
    check_reads: Annotated[
        bool, Meta(description="for `subscribe`: also ask when a non-subscriber requests history or presence")
    ] = True
