"""Forwards calls as HTTP POST requests.

The response body becomes the reply. In both directions, the message's codec (its body format) corresponds to the
``Content-Type`` header.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from twisted.internet.error import ConnectError, ConnectingCancelledError, DNSLookupError

from relay import errors
from relay.bridges.registries.http_client import RegistryHttpClient
from relay.bridges.services.provider import InstanceUnreachable
from relay.util.client_tls import CertificateRefused
from relay.util.http_fetch import FetchFailed
from relay.wire import kinds
from relay.wire.message import Message

TYPES: Final = {
    kinds.RAW: b"application/octet-stream",
    kinds.TEXT: b"text/plain; charset=utf-8",
    kinds.JSON: b"application/json",
    kinds.MSGPACK: b"application/msgpack",
    kinds.PROTOBUF: b"application/x-protobuf",
    kinds.FORM: b"application/x-www-form-urlencoded",
    kinds.CBOR: b"application/cbor",
}
_CODECS: Final = {media.partition(b";")[0]: codec for codec, media in TYPES.items()}
TEMPORARY: Final = (429, 502, 503, 504)
ERROR_BODY_BYTES_MAX: Final = 500


class HttpServiceClient:
    """A ``ServiceClient`` for HTTP/1.1."""

    def __init__(self, client: RegistryHttpClient, tls: bool) -> None:
        self._client = client
        self._scheme = "https" if tls else "http"

    async def call(self, address: str, path: str, headers: dict[bytes, bytes], message: Message) -> tuple[bytes, int]:
        """Post a message and return the response body and codec.

        A status N outside the 2xx range becomes the application error code 1000 + N.
        """
        headers = {**headers, b"content-type": TYPES.get(message.codec, TYPES[kinds.RAW])}
        try:
            response = await self._client.send(
                b"POST", f"{self._scheme}://{address}{path}", headers, bytes(message.body)
            )
        except FetchFailed as error:
            if isinstance(error.__cause__, ConnectError | DNSLookupError):
                raise InstanceUnreachable(str(error)) from None
            for failure in getattr(error.__cause__, "reasons", ()):  # Twisted wraps the reason for a lost connection.
                if isinstance(failure.value, CertificateRefused) and failure.value.is_first_handshake:
                    raise InstanceUnreachable(str(failure.value)) from None
            if isinstance(error.__cause__, ConnectingCancelledError):
                raise errors.ProviderLost("the service did not accept the connection in time") from None
            raise errors.ProviderLost("the service has not answered") from None

        if not 200 <= response.status < 300:
            error_body = response.body[:ERROR_BODY_BYTES_MAX].decode("utf-8", "replace").strip()
            raise errors.ApplicationError(
                error_body or f"status {response.status}",
                app_code=errors.APPLICATION_CODE_MIN + response.status,
                temporary=response.status in TEMPORARY,
            )
        if response.problem:
            raise errors.ProviderLost(f"bad response from the service: {response.problem}")

        content_types = response.headers.getRawHeaders(b"content-type") or [b""]
        media = content_types[0].partition(b";")[0].strip().lower()
        codec = kinds.JSON if media.endswith(b"+json") else _CODECS.get(media, kinds.RAW)
        return response.body, codec if response.body else kinds.RAW

    async def is_healthy(self, address: str, path: str) -> bool:
        """Return whether a GET of ``path`` has a 2xx status."""
        try:
            response = await self._client.send(b"GET", f"{self._scheme}://{address}{path}", {}, None)
        except FetchFailed:
            return False
        return 200 <= response.status < 300

    def retain(self, addresses: Container[str]) -> None:
        """Do nothing; idle connections time out on their own."""

    async def close(self) -> None:
        """Close the idle connections."""
        await self._client.close()
