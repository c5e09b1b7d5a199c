"""The request and response with which nodes and clients connect through a forward proxy (RFC 9110, section 9.3.6)."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from relay.wire.hosts import bracket_host

HEAD_BYTES_MAX: Final = 16_384
LOGIN_REQUIRED: Final = 407
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.\d (\d{3})\b")


class ProxyTerms(NamedTuple):
    """What error messages call a proxy and the setting with its URL, and their remedy for a refused server."""

    name: str
    setting: str
    remedy: str

    def describe_refusal(self, status: int) -> str:
        """Return the error message for the proxy's response with ``status``."""
        if status in (401, LOGIN_REQUIRED):  # Tinyproxy answers a wrong password with 401.
            return f"{self.name} refuses the login (status {status}); check the credentials in {self.setting}"
        return f"{self.name} answers with status {status}; {self.remedy}"


EGRESS_PROXY: Final = ProxyTerms(
    "the egress proxy", "egress_proxy.url", "allow the host there, or add it to egress_proxy.direct"
)
CLIENT_PROXY: Final = ProxyTerms(
    "the proxy", "the option proxy", "check that the node is running, and that the proxy allows its host and port"
)


def authority_of(host: str, port: int) -> str:
    """Return ``HOST:PORT`` in ASCII. Raises ``UnicodeError`` if the host's name is invalid."""
    return f"{bracket_host(host.encode('idna').decode())}:{port}"


def encode_request(authority: str, authorization: str) -> bytes:
    """Ask for a connection to ``authority``. ``authorization`` is the value of ``Proxy-Authorization``, or ""."""
    lines = [f"CONNECT {authority} HTTP/1.1", f"Host: {authority}"]
    if authorization:
        lines.append(f"Proxy-Authorization: {authorization}")
    return "\r\n".join([*lines, "", ""]).encode("ascii")


def parse_response(received: bytes, terms: ProxyTerms) -> bytes | None:
    """Return the server's data that follows the proxy's response, or None if that response is incomplete.

    Raises:
        ConnectionError: If the proxy has not opened the connection.
    """
    head, end_of_head, rest = received.partition(b"\r\n\r\n")
    if not end_of_head and len(head) <= HEAD_BYTES_MAX:
        return None

    status_line = _STATUS_LINE.match(head)
    if status_line is None or len(head) > HEAD_BYTES_MAX:
        raise ConnectionError(f"{terms.name} does not answer as an HTTP proxy does; check {terms.setting}")
    if not status_line[1].startswith(b"2"):
        raise ConnectionError(terms.describe_refusal(int(status_line[1])))
    return rest
