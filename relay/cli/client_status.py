"""Implements ``relay status``, which summarizes a node's /healthz, /readyz and /metrics, and what needs attention."""

from __future__ import annotations

import urllib.error
import urllib.request
from contextlib import suppress
from http.client import RemoteDisconnected
from typing import Final
from urllib.parse import urlsplit

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from relay.admin.schema.status import ClusterStatus
from relay.cli.attention import NEEDS_KEY, AttentionCheck, find_concerns, own_troubles, with_node_names
from relay.cli.exit_codes import FAILED, exit_status, show_error
from relay.cli.proxied_http import ProxiedHandler
from relay.cli.terminal import echo, echo_json
from relay.client.options import check_proxy_url
from relay.client.protocol.connection import CannotConnect
from relay.errors import ConfigError
from relay.util.stdlib_tls import create_tls_context
from relay.wire.hosts import bracket_host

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
RESPONSE_BYTES_MAX: Final = 4_194_304
_METRIC_LABELS: Final = (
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


class _Readiness(msgspec.Struct):
    status: str
    problems: list[dict[str, object]] = []


def http_base_url(url: str) -> str:
    """Return the HTTP base URL for a node address. Raises ``ConfigError``.

    For a ``tcp://`` address, the same port is used. That works because a node's TCP listener redirects HTTP requests to
    its web listener.
    """
    parts = urlsplit(url)
    scheme = SCHEMES.get(parts.scheme)
    if scheme is None or not parts.hostname:
        raise ConfigError(f"{url}: expected the node's HTTP address, http://HOST:PORT")

    host = bracket_host(parts.hostname)
    port = parts.port
    if not port and parts.scheme in ("tcp", "tls"):
        port = HTTP_PORT
    return f"{scheme}://{host}:{port}" if port else f"{scheme}://{host}"


def samples(text: str) -> dict[str, float]:
    """Parse Prometheus text format up to the first invalid line, and sum each metric over its labels."""
    sums: dict[str, float] = {}
    with suppress(ValueError):  # The text was cut off at RESPONSE_BYTES_MAX, or comes from another kind of server.
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                sums[sample.name] = sums.get(sample.name, 0.0) + sample.value
    return sums


def _get(url: str, proxy: str, timeout_s: float, token: str = "") -> tuple[int, str, str]:
    """Fetch ``url`` and return its status, its body and the URL after redirects. Raises ``CannotConnect``."""
    try:
        request = urllib.request.Request(url)
        if token:
            request.add_unredirected_header("Authorization", f"Bearer {token}")
        if proxy:
            response = urllib.request.build_opener(ProxiedHandler(proxy)).open(request, timeout=timeout_s)
        else:
            tls = create_tls_context() if request.type == "https" else None
            response = urllib.request.urlopen(request, timeout=timeout_s, context=tls)
        with response:
            return response.status, response.read(RESPONSE_BYTES_MAX).decode(errors="replace"), response.url
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read(RESPONSE_BYTES_MAX).decode(errors="replace"), error.url or url
    except RemoteDisconnected:
        raise CannotConnect(f"{url}: not an HTTP server") from None
    except (OSError, ValueError) as error:
        reason = getattr(error, "reason", error)
        raise CannotConnect(f"cannot reach {url}: {getattr(reason, 'strerror', None) or reason}") from None


def _parse_readiness(text: str) -> tuple[str, list[dict[str, object]]]:
    """Return the state and the problems in a response from ``/readyz``."""
    try:
        readiness = msgspec.json.decode(text, type=_Readiness)
    except msgspec.MsgspecError:  # It may be the error page of a proxy.
        return text, []
    return readiness.status, readiness.problems


def show_status(url: str, timeout_s: float, as_json: bool, token: str = "", proxy: str = "") -> int:
    """Print the node's state. Return 0 if it is healthy and ready, 1 if it is not, or 3 if it is unreachable."""
    try:
        if proxy:
            check_proxy_url(proxy)
        base_url = http_base_url(url)
        health_status, health_text, final_url = _get(f"{base_url}/healthz", proxy, timeout_s)
        if urlsplit(final_url).hostname != urlsplit(base_url).hostname:
            token = ""  # A redirect must not send the credential to another host.
        base_url = final_url.removesuffix("/healthz")
        ready_status, ready_text, _ = _get(f"{base_url}/readyz", proxy, timeout_s)
        metrics_status, metrics_text, _ = _get(f"{base_url}/metrics", proxy, timeout_s, token.strip())
    except (CannotConnect, ConfigError) as error:
        show_error(error, as_json)
        return exit_status(error)

    sums = samples(metrics_text) if metrics_status == 200 else {}
    if "relay_sessions_detached" in sums:
        sums.setdefault("relay_sessions", 0.0)  # It has a sample for each transport in use, so an idle node has none.
    metrics = {name: sums[name] for name, _ in _METRIC_LABELS if name in sums}
    is_healthy = health_status == 200
    is_ready = ready_status == 200
    state, problems = _parse_readiness(ready_text)

    check = AttentionCheck(
        lambda operation: _get(f"{base_url}/api/v1/{operation}", proxy, timeout_s, token.strip())[:2]
    )
    status = check.ask("cluster.status", ClusterStatus)
    # If that has failed, the other questions would be refused, or time out, in the same way.
    concerns = [] if status is None else list(find_concerns(check, status))

    if as_json:
        facts = {"url": base_url, "healthy": is_healthy, "ready": is_ready, "problems": problems, "metrics": metrics}
        echo_json(facts | {"attention": concerns, "unchecked": check.failure}, ensure_ascii=True)
    else:
        echo(f"{base_url} is {_describe_state(is_healthy, is_ready, state if is_healthy else health_text)}")
        _print_problems(problems, concerns, check, status or ClusterStatus())
        if check.failure:
            refusal = "the token was refused; " if token.strip() and check.failure == NEEDS_KEY else ""
            echo(f"relay: other nodes, queues and bridges were not checked: {refusal}{check.failure}", err=True)
        _print_metrics(metrics, metrics_status)

    if not metrics and metrics_status == 200:
        return FAILED
    return 0 if is_healthy and is_ready else FAILED


def _describe_state(is_healthy: bool, is_ready: bool, reason: str) -> str:
    if is_healthy and is_ready:
        return "ready"
    summary = "running, not ready" if is_healthy else "not healthy"
    reason = reason.strip()[:200]
    return summary if reason == "unready" else f"{summary}: {reason}"


def _print_problems(
    problems: list[dict[str, object]], concerns: list[str], check: AttentionCheck, status: ClusterStatus
) -> None:
    """Print the problems from ``/readyz``, and then the concerns that do not repeat them."""
    for problem in problems:
        echo(with_node_names(f"  problem ({problem.get('kind')}): {problem.get('message')}", status))

    # A problem may have begun since /readyz was read, and then has not been printed yet.
    printed = tuple(str(problem.get("message")) for problem in problems)
    repeated = {trouble for trouble in own_troubles(check, status) if trouble.endswith(printed)}
    for concern in concerns:
        if concern not in repeated:
            echo(with_node_names(f"  needs attention: {concern}", status))


def _print_metrics(metrics: dict[str, float], http_status: int) -> None:
    labels = dict(_METRIC_LABELS)
    for name, value in metrics.items():
        number = f"{value:,.0f}" if value == int(value) else f"{value:.4f}"
        echo(f"  {labels[name]:<16} {number}")
    if not metrics:
        reason = "not a relay node?" if http_status == 200 else f"HTTP {http_status}"
        echo(f"  no metrics: {reason}")
