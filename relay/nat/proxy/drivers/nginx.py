"""The nginx driver, which writes the routing table as a file, checks it with ``nginx -t`` and reloads.

If nginx rejects the file, the previous one is restored. A reload closes keep-alive connections and loses requests sent
at that moment, so the driver reloads only when the file changes, and at most once a second.

nginx gets a pool's ``fails_max`` as ``max_fails``, and its ``rest_s`` as ``fail_timeout``. Requests for a pool with the
``cookie`` policy pass through relay.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil
from pathlib import Path
from typing import Final

from twisted.internet.task import deferLater

from relay.config import proxy as config
from relay.nat.proxy.drivers.base import (
    BUILTIN_POOL,
    DOT_SEGMENT_PATTERN,
    DriverConfig,
    DriverFailed,
    ExternalProxyDriver,
    Rule,
    Server,
    escape_regex,
)
from relay.nat.proxy.routes import matching_host_patterns
from relay.util.atomic_write import atomic_write

RELOAD_S_MIN: Final = 1.0
NODE_S: Final = 86_400
"""How long nginx waits for data from relay's built-in proxy. It is long, since that proxy has its own timeouts."""

MAIN: Final = """\
# Written by relay.
daemon off;
pid nginx.pid;
error_log stderr warn;
worker_processes auto;
events { worker_connections 16384; }
http {
    access_log off;
    server_tokens off;
    keepalive_requests 1000000;
    server_names_hash_bucket_size 512;
    server_names_hash_max_size 65536;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    scgi_temp_path temp;
    uwsgi_temp_path temp;
    include nginx-table.conf;
}
"""
UPGRADES: Final = """\
# Written by relay, and overwritten whenever its routing table changes.
map $http_upgrade $relay_upgrade { default ""; ~*^websocket$ websocket; }
map $relay_upgrade $relay_connection { default ""; websocket upgrade; }"""
DROPPED_HEADERS: Final = (
    "Forwarded",
    "X-Real-Ip",
    "Proxy",
    "X-Forwarded",
    *(
        f"X-Forwarded-{name}"
        for name in (
            "Access-Token",
            "By",
            "Client-Cert",
            "Email",
            "Groups",
            "Method",
            "Path",
            "Port",
            "Preferred-Username",
            "Prefix",
            "Proto-Version",
            "Protocol",
            "Scheme",
            "Server",
            "Ssl",
            "Tls-Client-Cert",
            "Tls-Client-Cert-Info",
            "Uri",
            "Url",
            "User",
        )
    ),
)
"""Forwarding headers that are removed because a client could forge them.

nginx cannot remove headers by prefix, so the commonly used names are listed individually.
"""
SERVER_DIRECTIVES: Final = f"""\
    if ($request_uri ~* "{DOT_SEGMENT_PATTERN}") {{ return 400; }}
    proxy_http_version 1.1;
    proxy_buffering off;
    proxy_request_buffering off;
    proxy_set_header Host $http_host;
    proxy_set_header Upgrade $relay_upgrade;
    proxy_set_header Connection $relay_connection;
    proxy_set_header X-Forwarded-For $remote_addr;
    proxy_set_header X-Forwarded-Proto $scheme;
    proxy_set_header X-Forwarded-Host $http_host;
    proxy_set_header X-Request-Id $request_id;
    proxy_headers_hash_max_size 2048;
    proxy_headers_hash_bucket_size 128;""" + "".join(f'\n    proxy_set_header {name} "";' for name in DROPPED_HEADERS)


class Nginx(ExternalProxyDriver):
    """Runs a dedicated nginx process, or maintains an include file for an nginx that is already running."""

    name = "nginx"
    policies = ("round_robin", "weighted", "least_connections", "two_choices", "hash")
    _loaded = b""
    _loaded_at = float("-inf")

    async def apply(self, plan: DriverConfig) -> None:
        """Write and check the configuration file, then start or reload nginx."""
        options = self._options
        directory = self._directory
        text = "\n".join([*render_config(plan, self._proxy.options), ""]).encode()
        is_running = bool(options.include) or self._program is not None
        if is_running and text == self._loaded:
            return

        if options.include:
            file = Path(options.include)
            arguments = options.arguments
            file.parent.mkdir(parents=True, exist_ok=True)
        else:
            file = directory / "nginx-table.conf"
            arguments = ("-p", f"{directory}/", "-c", "nginx.conf", "-e", "stderr")
            directory.mkdir(parents=True, exist_ok=True)
            atomic_write(directory / "nginx.conf", MAIN.encode())

        last_good = file.read_bytes() if file.exists() else b""
        atomic_write(file, text)
        try:
            await self._run(*arguments, "-t", "-q")
        except DriverFailed:
            atomic_write(file, last_good)
            raise

        if is_running:
            await deferLater(self._reactor, max(0.0, self._loaded_at + RELOAD_S_MIN - self._reactor.seconds()))
            await self._run(*arguments, "-s", "reload")
        else:
            (directory / "nginx.pid").unlink(missing_ok=True)
            await self._launch(arguments, self._is_ready)
        self._loaded = text
        self._loaded_at = self._reactor.seconds()

    async def _is_ready(self) -> bool:
        """Return whether nginx has written its PID file, which it does once it is listening."""
        pid = self._directory / "nginx.pid"
        return pid.exists() and pid.stat().st_size > 0


def render_config(plan: DriverConfig, options: config.Proxy) -> Iterator[str]:
    """Yield the configuration lines for an nginx ``http`` block."""
    yield UPGRADES
    upstreams = {name: f"relay_{number}" for number, name in enumerate(plan.pools)}
    keepalive = f"    keepalive {max(1, options.idle_connections_max)};\n    keepalive_requests 1000000;\n}}"
    for name, pool in plan.pools.items():
        if plan.servers[name]:
            yield f"upstream {upstreams[name]} {{  # {name}"
            yield from _render_upstream(pool, plan.servers[name])
            yield keepalive
    if plan.node:
        yield f"upstream relay_node {{\n    server {plan.node};\n{keepalive}"

    for host in dict.fromkeys(["", *(rule.host for rule in plan.rules)]):
        # When included in an existing nginx, leave its default server alone.
        if not host and options.outside.include and all(rule.host for rule in plan.rules):
            continue
        yield f"server {{\n    listen {options.outside.listen}{'' if host else ' default_server'};"
        yield f"    server_name {host or '_'};\n{SERVER_DIRECTIVES}"
        yield f"    proxy_connect_timeout {ceil(options.connect_s * 1000)}ms;"
        yield f"    proxy_next_upstream_tries {options.tries_max};"
        yield from (f"    {directive}" for directive in options.outside.directives)

        host_patterns = set(matching_host_patterns(host))
        host_rules = [rule for rule in plan.rules if rule.host in host_patterns]
        for rule in [*host_rules, Rule(host="", prefix="", pool=BUILTIN_POOL)]:
            yield f'    location ~ "^{rule.pattern()}" {{'
            yield from (f"        {line}" for line in _render_location(rule, plan, upstreams))
            yield "    }"
            if not rule.prefix:
                break
        yield "}"


def _render_upstream(pool: config.Pool, servers: tuple[Server, ...]) -> Iterator[str]:
    if pool.policy == "hash":
        kind, _, header = pool.hash_by.partition(":")
        key = {"address": "$remote_addr", "path": "$uri", "header": f"$http_{header.lower().replace('-', '_')}"}[kind]
        yield f"    hash {key} consistent;"
    elif pool.policy == "least_connections":
        yield "    least_conn;"
    elif pool.policy == "two_choices":
        yield "    random two least_conn;"

    for server in servers:
        yield (
            f"    server {server.address} weight={1 if pool.policy == 'round_robin' else server.weight} "
            f"max_fails={pool.fails_max} fail_timeout={ceil(pool.rest_s)}s max_conns={pool.requests_max}"
            f"{' down' if server.down or server.draining else ''};"
        )


def _render_location(rule: Rule, plan: DriverConfig, upstreams: dict[str, str]) -> Iterator[str]:
    if rule.pool == BUILTIN_POOL:
        yield f"client_max_body_size 0; proxy_read_timeout {NODE_S}s;"
        yield "proxy_pass http://relay_node;" if plan.node else "return 404;"
        return
    if all(server.down or server.draining for server in plan.servers[rule.pool]):
        yield "return 503;"
        return
    pool = plan.pools[rule.pool]
    yield f"client_max_body_size {pool.body_bytes_max}; proxy_read_timeout {ceil(max(pool.answer_s, pool.silence_s))}s;"
    if rule.strip and rule.prefix:
        yield f'rewrite "(?s)^{escape_regex(rule.prefix)}/?(.*)$" /$1 break;'
    yield f"proxy_pass http://{upstreams[rule.pool]};"
