"""Converts the broker URLs that hosting providers hand out to the settings of a bridge or bus."""

from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from relay.config.addresses import format_host_port
from relay.config.bridges import BrokerTls
from relay.wire.server_urls import ENCODING_HINT, ServerUrl, parse_url


class _Scheme(NamedTuple):
    default_port: int
    uses_tls: bool = False


SCHEMES_BY_KIND: Final = {
    "kafka": {
        **dict.fromkeys(("kafka", "plaintext", "sasl_plaintext"), _Scheme(9092)),
        **dict.fromkeys(("kafka+ssl", "ssl", "sasl_ssl"), _Scheme(9093, uses_tls=True)),
    },
    "mqtt": {
        **dict.fromkeys(("mqtt", "tcp"), _Scheme(1883)),
        **dict.fromkeys(("mqtts", "ssl", "tls"), _Scheme(8883, uses_tls=True)),
    },
    "nats": {"nats": _Scheme(4222), "tls": _Scheme(4222, uses_tls=True)},
    "rabbitmq": {"amqp": _Scheme(5672), "amqps": _Scheme(5671, uses_tls=True)},
    "redis": {
        **dict.fromkeys(("redis", "valkey"), _Scheme(6379)),
        **dict.fromkeys(("rediss", "valkeys"), _Scheme(6379, uses_tls=True)),
    },
}


def parse_broker_url(kind: str, text: str) -> tuple[str, dict[str, Any]]:
    """Return a URL's ``HOST:PORT`` and the other settings that it specifies. Raises ``ValueError``."""
    url = parse_url(text)
    schemes = SCHEMES_BY_KIND[kind]
    if url.scheme not in schemes:
        raise ValueError(f"expected HOST:PORT, or a URL that starts with one of {', '.join(schemes)}")
    if not url.host or "@" in url.path + url.query:
        raise ValueError(f"the URL has no host after its credentials; {ENCODING_HINT}")
    if url.query:
        raise ValueError("remove the options after the URL's question mark, and use relay's settings instead")

    scheme = schemes[url.scheme]
    settings = _credentials_of(kind, url)
    if scheme.uses_tls:
        settings["tls"] = BrokerTls()

    # Redis's database does not matter, because its pub/sub channels are common to all.
    path = url.path.removeprefix("/")
    if path and kind == "rabbitmq":
        settings["virtual_host"] = unquote(path)
    elif path and kind != "redis":
        raise ValueError(f"the URL of {kind} has no path")
    return format_host_port(url.host, url.port or scheme.default_port), settings


def _credentials_of(kind: str, url: ServerUrl) -> dict[str, Any]:
    credentials = {"username": url.username, "password": url.password}
    if url.password is None and kind in ("nats", "redis"):  # Their clients take a single value for the secret.
        credentials = {"password": url.username}
    return {name: value for name, value in credentials.items() if value}
