"""Implements ``relay status``, which summarizes a node's /healthz, /readyz and /metrics."""

from __future__ import annotations

import json
import re
import urllib.error
import urllib.request
from http.client import RemoteDisconnected
from typing import Final
from urllib.parse import urlsplit

import msgspec

from relay.cli.exit_codes import FAILED, exit_status, show_error
from relay.client.protocol.connection import CannotConnect
from relay.errors import ConfigError

HTTP_PORT: Final = 8080
SCHEMES: Final = {
    "ws": "http",
    "http": "http",
    "tcp": "http",
    "auto": "http",
    "wss": "https",
    "https": "https",
    "tls": "https",
}
BYTES_MAX: Final = 4_194_304  # The limit on an HTTP response.
_SAMPLE: Final = re.compile(r"(?P<name>[a-zA-Z_:][\w:]*)(?:\{(?P<labels>[^}]*)\})? (?P<value>\S+)")
_SHOWN: Final = (
    ("relay_sessions", "sessions"),
    ("relay_sessions_detached", "detached"),
    ("relay_connections", "connections"),
    ("relay_users", "users"),
    ("relay_channels", "channels"),
    ("relay_procedures", "procedures"),
    ("relay_frames_in_total", "frames in"),
    ("relay_frames_out_total", "frames out"),
    ("relay_queue_bytes", "bytes queued"),
    ("relay_dropped_frames_total", "dropped"),
    ("relay_event_loop_lag_max_seconds", "worst lag (s)"),
    ("process_resident_memory_bytes", "memory (bytes)"),
)


class NotAnHttpServer(CannotConnect):
    """The server closed the connection without sending an HTTP response."""


class _Readiness(msgspec.Struct):
    status: str
    problems: list[dict[str, object]] = []


def page_of(url: str, port: int | None = None) -> str:
    """Return the HTTP base URL for a node address. Raises ``ConfigError``.

    For a ``tcp://`` address, the same port is used. That works because a node's TCP listener redirects HTTP requests to
    its web listener.
    """
    parts = urlsplit(url)
    scheme = SCHEMES.get(parts.scheme)
    if scheme is None or not parts.hostname:
        raise ConfigError(f"{url}: expected the node's HTTP address, http://HOST:PORT")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    port = port or parts.port or (HTTP_PORT if parts.scheme in ("tcp", "tls") else None)
    return f"{scheme}://{host}" + (f":{port}" if port else "")


def samples(text: str) -> dict[str, float]:
    """Parse Prometheus text format and sum each metric over its labels. Invalid lines are skipped."""
    sums: dict[str, float] = {}
    for line in text.splitlines():
        found = _SAMPLE.fullmatch(line)
        if found is not None:
            name = found["name"]
            try:
                sums[name] = sums.get(name, 0.0) + float(found["value"])
            except ValueError:
                continue
    return sums


def _get(url: str, timeout_s: float, token: str = "") -> tuple[int, str, str]:
    """Fetch ``url`` and return its status, its body and the URL after redirects. Raises ``CannotConnect``."""
    try:
        request = urllib.request.Request(url)
        if token:
            request.add_unredirected_header("Authorization", f"Bearer {token}")
        with urllib.request.urlopen(request, timeout=timeout_s) as answer:
            return answer.status, answer.read(BYTES_MAX).decode(errors="replace"), answer.url
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read(BYTES_MAX).decode(errors="replace"), error.url or url
    except RemoteDisconnected:
        raise NotAnHttpServer(f"{url}: not an HTTP server") from None
    except (OSError, ValueError) as error:
        reason = getattr(error, "reason", error)
        raise CannotConnect(f"cannot reach {url}: {getattr(reason, 'strerror', None) or reason}") from None


def _readiness(text: str) -> tuple[str, list[dict[str, object]]]:
    """Return the state and the problems in a response from ``/readyz``."""
    try:
        found = msgspec.json.decode(text, type=_Readiness)
    except msgspec.MsgspecError:  # It may be the error page of a proxy.
        return text, []
    return found.status, found.problems


def status_of(url: str, timeout_s: float, as_json: bool, token: str = "") -> int:
    """Print the node's state. Return 0 if it is healthy and ready, 1 if it is not, or 3 if it is unreachable."""
    try:
        page = page_of(url)
        try:
            health, health_text, final_url = _get(f"{page}/healthz", timeout_s)
        except NotAnHttpServer:
            # Older nodes do not redirect from their stream port, so try the default HTTP port.
            page = page_of(url, HTTP_PORT)
            health, health_text, final_url = _get(f"{page}/healthz", timeout_s)
        if urlsplit(final_url).hostname != urlsplit(page).hostname:
            token = ""  # A redirect must not send the credential to another host.
        page = final_url.removesuffix("/healthz")
        ready, ready_text, _ = _get(f"{page}/readyz", timeout_s)
        metrics_status, metrics_text, _ = _get(f"{page}/metrics", timeout_s, token.strip())
    except (CannotConnect, ConfigError) as error:
        show_error(error, as_json)
        return exit_status(error)
    sums = samples(metrics_text) if metrics_status == 200 else {}
    numbers = {label: sums[name] for name, label in _SHOWN if name in sums}
    healthy, is_ready = health == 200, ready == 200
    state, problems = _readiness(ready_text)
    if as_json:
        keyed = {name: sums[name] for name, _ in _SHOWN if name in sums}
        print(json.dumps({"url": page, "healthy": healthy, "ready": is_ready, "problems": problems, "metrics": keyed}))
    else:
        summary = "ready" if healthy and is_ready else "running, not ready" if healthy else "not healthy"
        why = (state if healthy else health_text).strip()[:200]
        detail = "" if (healthy and is_ready) or why == "unready" else f": {why}"
        print(f"{page} is {summary}{detail}")
        for each in problems:
            print(f"  problem ({each.get('kind')}): {each.get('message')}")
        for label, value in numbers.items():
            print(f"  {label:<16} {value:,.0f}" if value == int(value) else f"  {label:<16} {value:.4f}")
        if not numbers:
            print("  no metrics: " + ("not a relay node?" if metrics_status == 200 else f"HTTP {metrics_status}"))
    if not numbers and metrics_status == 200:
        return FAILED
    return 0 if healthy and is_ready else FAILED
