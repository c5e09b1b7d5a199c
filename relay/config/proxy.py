"""The configuration of the reverse proxy: its table of routes and pools, its limits, and what carries it out."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from relay.config.types import Count, Positive, PositiveSeconds, Seconds, Section, Text

Policy = Literal["round_robin", "weighted", "least_connections", "two_choices", "hash", "cookie"]
PoolName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,62}\Z")]
WEIGHT_MAX = 256
"""HAProxy takes no more."""


class Route(Section, frozen=True, kw_only=True):
    """Which requests go to which pool. Of the routes that fit a request, the highest `priority` counts, then the most
    exact host, then the longest path."""

    host: Annotated[str, Meta(description="`example.org`; `*.example.org` for all names below it; empty: all")] = ""
    path: Annotated[str, Meta(description="this path and all below it: `/api` takes `/api/users`, not `/apis`")] = "/"
    priority: Annotated[int, Meta(ge=-1_000_000, le=1_000_000, description="a higher one comes first")] = 0
    pool: Annotated[Text, Meta(description="name of the pool that answers")]
    strip_prefix: Annotated[bool, Meta(description="remove `path` from the beginning of the request's path")] = False
    https_only: Annotated[bool, Meta(description="redirect requests without TLS to `https://`")] = False
    allow: Annotated[tuple[Text, ...], Meta(description="networks (CIDR) that may use the route; empty: all")] = ()
    deny: Annotated[tuple[Text, ...], Meta(description="networks (CIDR) that may not, even if `allow` has them")] = ()


class Backend(Section, frozen=True, kw_only=True):
    """A server that answers requests."""

    address: Annotated[Text, Meta(description="`HOST:PORT`, `unix:/PATH`, `tunnel:NAME` or `procedure:NAME`")]
    weight: Annotated[
        int, Meta(ge=1, le=WEIGHT_MAX, description="its share of the requests; `round_robin` ignores it")
    ] = 1
    draining: Annotated[
        bool, Meta(description="send it no new clients; requests under way and clients with its cookie go on")
    ] = False


class Health(Section, frozen=True, kw_only=True):
    """Active checks: relay asks each backend at regular times. A status from 200 to 399 passes."""

    path: Annotated[str, Meta(pattern=r"^/[!-~]*\Z", description="path that is asked for with GET")] = "/"
    host: Annotated[str, Meta(pattern=r"^[!-~]*\Z", description="its Host header; empty: `localhost`")] = ""
    every_s: Annotated[PositiveSeconds, Meta(description="time between two checks")] = 5.0
    timeout_s: Annotated[PositiveSeconds, Meta(description="a check without an answer after this long fails")] = 2.0
    fall: Annotated[Positive, Meta(description="failed checks in a row after which a backend is down")] = 2
    rise: Annotated[Positive, Meta(description="passed checks in a row after which it is up again")] = 2


class Pool(Section, frozen=True, kw_only=True):
    """Backends that do the same job."""

    name: Annotated[PoolName, Meta(description="name for routes, logs and metrics")]
    backends: Annotated[tuple[Backend, ...], Meta(description="its servers; without any it answers 503")] = ()
    policy: Annotated[Policy, Meta(description="how a backend is chosen; docs/proxy.md")] = "round_robin"
    hash_by: Annotated[
        str,
        Meta(
            pattern=r"^(address|path|header:[A-Za-z0-9-]+)\Z",
            description="for `hash`: the client's `address`, the `path`, or `header:NAME`",
        ),
    ] = "address"
    cookie: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]+\Z", description="for `cookie`: its name")] = "relay_backend"
    health: Annotated[Health | None, Meta(description="active checks; without them only failed requests count")] = None
    fails_max: Annotated[
        Count, Meta(description="failed requests in a row after which a backend rests; 0: it never does")
    ] = 3
    rest_s: Annotated[PositiveSeconds, Meta(description="how long it rests, unless no other backend is left")] = 10.0
    slow_start_s: Annotated[
        Seconds, Meta(description="the share of a backend that is added or returns grows over this time")
    ] = 0.0
    requests_max: Annotated[Positive, Meta(description="requests at once for one backend, with WebSockets")] = 10_000
    body_bytes_max: Annotated[Positive, Meta(description="largest body of a request")] = 1_073_741_824
    answer_s: Annotated[PositiveSeconds, Meta(description="time from a request's end to its answer's head")] = 60.0
    silence_s: Annotated[
        PositiveSeconds, Meta(description="an answer or a WebSocket is cut off after this long without a byte")
    ] = 600.0


class Table(Section, frozen=True, kw_only=True):
    """Routes and pools."""

    routes: Annotated[tuple[Route, ...], Meta(description="which requests go to which pool")] = ()
    pools: Annotated[tuple[Pool, ...], Meta(description="groups of backends")] = ()


class Acme(Section, frozen=True, kw_only=True):
    """The hook for an ACME client such as certbot, which fetches certificates."""

    webroot: Annotated[
        Text, Meta(description="directory whose `.well-known/acme-challenge/` the proxy serves for every host")
    ]
    command: Annotated[
        tuple[Text, ...],
        Meta(description="program and arguments to run for each host without a certificate; `{host}` is replaced"),
    ] = ()
    command_s: Annotated[PositiveSeconds, Meta(description="the program is killed after this long")] = 300.0
    again_s: Annotated[PositiveSeconds, Meta(description="shortest time between two runs for one host")] = 3600.0
    runs_per_hour_max: Annotated[Positive, Meta(description="runs for all hosts together")] = 10


class Outside(Section, frozen=True, kw_only=True):
    """The HAProxy or nginx that relay starts and controls."""

    listen: Annotated[str, Meta(description="`HOST:PORT` on which it takes requests")] = "127.0.0.1:8088"
    program: Annotated[str, Meta(description="its program; empty: `haproxy` or `nginx` from the PATH")] = ""
    directives: Annotated[
        tuple[Text, ...],
        Meta(description="further lines for HAProxy's `frontend` or for each `server` of nginx, such as for TLS"),
    ] = ()
    spare_pools: Annotated[
        Positive, Meta(description="HAProxy: pools of each kind that can be added without a reload")
    ] = 8
    include: Annotated[
        str,
        Meta(
            description="nginx that runs already: a file that its `http` block includes. relay writes it and has "
            "nginx reload, and starts none"
        ),
    ] = ""
    arguments: Annotated[
        tuple[Text, ...], Meta(description="with `include`: arguments that name that nginx, such as `-c FILE`")
    ] = ()


class Proxy(Table, frozen=True, kw_only=True):
    """The reverse proxy, on listeners with the protocol `proxy`: docs/proxy.md."""

    driver: Annotated[
        Literal["builtin", "haproxy", "nginx"], Meta(description="what forwards requests")
    ] = "builtin"
    outside: Outside = Outside()
    acme: Annotated[Acme | None, Meta(description="get certificates for the hosts of routes and tunnels")] = None
    connect_s: Annotated[PositiveSeconds, Meta(description="time limit for connecting to a backend")] = 5.0
    tries_max: Annotated[Positive, Meta(description="backends that are tried for one request")] = 3
    idle_connections_max: Annotated[Count, Meta(description="unused connections kept for each backend")] = 256
    idle_s: Annotated[PositiveSeconds, Meta(description="how long an unused connection is kept")] = 4.0
    answer_head_bytes_max: Annotated[Positive, Meta(description="largest status line and headers of an answer")] = (
        65_536
    )
    procedure_bytes_max: Annotated[Positive, Meta(description="largest body of a request to a procedure")] = 524_288
    routes_max: Annotated[Positive, Meta(description="routes in the table, and as many for tunnels")] = 10_000
    backends_max: Annotated[Positive, Meta(description="backends in the table, and as many pools")] = 10_000
    drain_s: Annotated[Seconds, Meta(description="a stopping node waits this long for requests under way")] = 10.0
