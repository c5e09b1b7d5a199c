"""Parses the URLs of servers. No error message quotes a URL, which may contain a password."""

import base64
import re
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

from msgspec import Struct

from relay.wire._masked_repr import masked_repr
from relay.wire.hosts import bracket_host

_URL_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+_]*)://")
ENCODING_HINT: Final = "percent-encode special characters in the password, such as %2F for a slash"


class ServerUrl(Struct, frozen=True, kw_only=True):
    """The parts of a URL. The credentials and ``options`` are decoded, but ``path`` and ``query`` are not."""

    scheme: str
    host: str
    port: int | None
    username: str
    password: str | None
    path: str
    query: str

    def __repr__(self) -> str:
        return masked_repr(self, "username", "password", "query")

    @property
    def options(self) -> dict[str, str]:
        """The parameters in the query."""
        return dict(parse_qsl(self.query, keep_blank_values=True))

    @property
    def basic_authorization(self) -> str:
        """The value of the HTTP header that carries the credentials (RFC 7617), or "" if there are none."""
        if not self.username and not self.password:
            return ""
        credentials = f"{self.username}:{self.password or ''}"
        return f"Basic {base64.b64encode(credentials.encode()).decode()}"

    @property
    def without_credentials(self) -> str:
        """The URL without its user name and password."""
        host = bracket_host(self.host)
        authority = host if self.port is None else f"{host}:{self.port}"
        query = f"?{self.query}" if self.query else ""
        return f"{self.scheme}://{authority}{self.path}{query}"


def scheme_of(text: str) -> str:
    """Return the scheme of a URL in lower case, or "" if ``text`` is not a URL."""
    match = _URL_SCHEME.match(text.strip())
    return match[1].lower() if match else ""


def parse_url(text: str) -> ServerUrl:
    """Split a URL with any scheme. Raises ``ValueError``."""
    scheme = scheme_of(text)
    if not scheme:
        raise ValueError("expected a URL")

    # The credentials are removed first, because urlsplit takes brackets in them for an IPv6 address.
    rest = text.strip().partition("://")[2]
    authority = re.split("[/?#]", rest, maxsplit=1)[0]
    credentials = authority.rpartition("@")[0]
    username, colon, password = credentials.partition(":")
    try:
        parts = urlsplit("//" + rest.removeprefix(f"{credentials}@"))
        port = parts.port
    except ValueError:
        raise ValueError(f"the URL has an invalid host or port; {ENCODING_HINT}") from None
    if "@" in parts.fragment:
        raise ValueError(f"the URL has a # before its @; {ENCODING_HINT}")

    return ServerUrl(
        scheme=scheme,
        host=parts.hostname or "",
        port=port,
        username=unquote(username),
        password=unquote(password) if colon else None,
        path=parts.path,
        query=parts.query,
    )


def parse_http_url(text: str) -> ServerUrl:
    """Split an ``http://`` or ``https://`` URL. Raises ``ValueError``."""
    if scheme_of(text) not in ("http", "https"):
        raise ValueError("expected an http:// or https:// URL")
    url = parse_url(text)
    if not url.host:
        raise ValueError("the URL has no host")
    return url
