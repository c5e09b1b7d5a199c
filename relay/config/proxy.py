"""Settings for the reverse proxy: its routes, backend pools, limits and driver."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._markers import ADVANCED, DIALED, INPUT_PATH, NEEDS_RESTART, NOT_PRIVATE, OUTPUT_PATH
from relay.config.types import Count, Positive, PositiveSeconds, Seconds, Section, Text

Policy = Literal["round_robin", "weighted", "least_connections", "two_choices", "hash", "cookie"]
PoolName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,62}\Z")]
WEIGHT_MAX = 256
"""The largest weight that HAProxy accepts."""


class Route(Section, frozen=True, kw_only=True):
    """Sends matching requests to a pool.

    If several routes match, the one with the highest `priority` is used. Ties are broken by the most specific host, and
    then by the longest path.
    """

    host: Annotated[str, Meta(description="`example.org`; `*.example.org` for all names below it; empty: all")] = ""
    path: Annotated[
        str, Meta(description="path prefix, matched by whole segments: `/api` matches `/api/users` but not `/apis`")
    ] = "/"
    priority: Annotated[int, Meta(ge=-1_000_000, le=1_000_000, description="a higher one comes first")] = 0
    pool: Annotated[Text, Meta(description="name of the pool that answers")]
    strip_prefix: Annotated[bool, Meta(description="remove `path` from the beginning of the request's path")] = False
    forward_prefix: Annotated[
        bool,
        Meta(
            description="with `strip_prefix`, for a backend that adds the prefix to its own URLs: send `path` in "
            "`X-Forwarded-Prefix`, and redirect `/app` to `/app/`"
        ),
    ] = False
    rewrite_responses: Annotated[
        bool,
        Meta(
            description="for a backend that does not know its public address: put the public host and the stripped "
            "prefix into its redirects and cookies, and redirect `/app` to `/app/`"
        ),
    ] = False
    https_only: Annotated[bool, Meta(description="redirect requests without TLS to `https://`")] = False
    allow: Annotated[tuple[Text, ...], Meta(description="networks (CIDR) that may use the route; empty: all")] = ()
    deny: Annotated[
        tuple[Text, ...], Meta(description="networks (CIDR) that may not use the route, even if `allow` includes them")
    ] = ()


class Backend(Section, frozen=True, kw_only=True):
    """A server that answers requests."""

    address: Annotated[
        Text,
        Meta(description="`HOST:PORT`, `unix:/PATH`, `tunnel:NAME`, `procedure:NAME` or `majula://NODE/HOST:PORT`"),
        DIALED,
    ]
    weight: Annotated[
        int, Meta(ge=1, le=WEIGHT_MAX, description="its share of the requests; `round_robin` ignores it")
    ] = 1
    draining: Annotated[
        bool,
        Meta(
            description="send no new clients to this backend; requests in flight and clients with its cookie continue"
        ),
    ] = False


class Health(Section, frozen=True, kw_only=True):
    """Active health checks. relay polls each backend, and treats a status from 200 to 399 as healthy."""

    path: Annotated[str, Meta(pattern=r"^/[!-~]*\Z", description="path to request with GET")] = "/"
    host: Annotated[str, Meta(pattern=r"^[!-~]*\Z", description="Host header of the request; empty: `localhost`")] = ""
    every_s: Annotated[PositiveSeconds, Meta(description="time between two checks")] = 5.0
    timeout_s: Annotated[PositiveSeconds, Meta(description="a check without an answer after this long fails")] = 2.0
    fall: Annotated[Positive, Meta(description="failed checks in a row after which a backend is down")] = 2
    rise: Annotated[Positive, Meta(description="passed checks in a row after which a backend is up again")] = 2


class Pool(Section, frozen=True, kw_only=True):
    """A group of interchangeable backends."""

    name: Annotated[PoolName, Meta(description="name for routes, logs and metrics")]
    backends: Annotated[
        tuple[Backend, ...], Meta(description="the pool's servers; an empty pool responds with 503")
    ] = ()
    policy: Annotated[Policy, Meta(description="how a backend is chosen; docs/integrations/reverse-proxy.md")] = (
        "round_robin"
    )
    hash_by: Annotated[
        str,
        Meta(
            pattern=r"^(address|path|header:[A-Za-z0-9-]+)\Z",
            description="for `hash`: the client's `address`, the `path`, or `header:NAME`",
        ),
    ] = "address"
    cookie: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]+\Z", description="for `cookie`: the cookie's name")] = (
        "relay_backend"
    )
    health: Annotated[Health | None, Meta(description="active checks; without them only failed requests count")] = None
    fails_max: Annotated[
        Count, Meta(description="consecutive failed requests after which a backend is suspended; 0: never")
    ] = 3
    rest_s: Annotated[
        PositiveSeconds, Meta(description="how long a failing backend is suspended, unless no other backend is left")
    ] = 10.0
    slow_start_s: Annotated[
        Seconds, Meta(description="time over which a new or recovered backend ramps up to its full share")
    ] = 0.0
    requests_max: Annotated[Positive, Meta(description="concurrent requests per backend, including WebSockets")] = (
        10_000
    )
    body_bytes_max: Annotated[Positive, Meta(description="largest body of a request")] = 1_073_741_824
    answer_s: Annotated[
        PositiveSeconds, Meta(description="time limit from the end of a request to the response headers")
    ] = 60.0
    silence_s: Annotated[
        PositiveSeconds, Meta(description="a response or WebSocket is closed after this long without data")
    ] = 600.0


class Table(Section, frozen=True, kw_only=True):
    """The proxy's routing table: routes and pools."""

    routes: Annotated[tuple[Route, ...], Meta(description="which requests go to which pool")] = ()
    pools: Annotated[tuple[Pool, ...], Meta(description="groups of backends")] = ()


class Acme(Section, frozen=True, kw_only=True):
    """Runs an ACME client, such as certbot, to obtain certificates."""

    webroot: Annotated[
        Text,
        Meta(description="directory whose `.well-known/acme-challenge/` the proxy serves for every host"),
        INPUT_PATH,
        NOT_PRIVATE,
    ]
    command: Annotated[
        tuple[Text, ...],
        Meta(description="program and arguments to run for each host without a certificate; `{host}` is replaced"),
    ] = ()
    command_s: Annotated[PositiveSeconds, Meta(description="the program is killed after this long")] = 300.0
    again_s: Annotated[PositiveSeconds, Meta(description="shortest time between two runs for one host")] = 3600.0
    runs_per_hour_max: Annotated[Positive, Meta(description="runs for all hosts together")] = 10


class Outside(Section, frozen=True, kw_only=True):
    """The external HAProxy or nginx process that relay starts and controls."""

    listen: Annotated[str, Meta(description="`HOST:PORT` on which the external proxy accepts requests")] = (
        "127.0.0.1:8088"
    )
    program: Annotated[str, Meta(description="path of the executable; empty: `haproxy` or `nginx` from the PATH")] = ""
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
            description="for an nginx that is already running: a file that its `http` block includes. relay writes "
            "the file and reloads nginx instead of starting one"
        ),
        OUTPUT_PATH,
    ] = ""
    arguments: Annotated[
        tuple[Text, ...],
        Meta(description="with `include`: arguments that identify the running nginx, such as `-c FILE`"),
    ] = ()


class Proxy(Table, frozen=True, kw_only=True):
    """The reverse proxy, which serves listeners with the `proxy` protocol. See docs/integrations/reverse-proxy.md."""

    driver: Annotated[
        Literal["builtin", "haproxy", "nginx"],
        Meta(description="the proxy implementation that forwards requests"),
        NEEDS_RESTART,
    ] = "builtin"
    outside: Annotated[Outside, NEEDS_RESTART] = Outside()
    acme: Annotated[Acme | None, Meta(description="get certificates for the hosts of routes and tunnels")] = None
    connect_s: Annotated[PositiveSeconds, Meta(description="time limit for connecting to a backend")] = 5.0
    tries_max: Annotated[Positive, Meta(description="backends that are tried for one request")] = 3
    idle_connections_max: Annotated[Count, Meta(description="unused connections kept for each backend"), ADVANCED] = 256
    idle_s: Annotated[PositiveSeconds, Meta(description="how long an unused connection is kept")] = 4.0
    answer_head_bytes_max: Annotated[
        Positive, Meta(description="largest status line and headers of a response"), ADVANCED
    ] = 65_536
    procedure_bytes_max: Annotated[Positive, Meta(description="largest body of a request to a procedure")] = 524_288
    routes_max: Annotated[Positive, Meta(description="routes in the table, and separately routes for tunnels")] = 10_000
    backends_max: Annotated[Positive, Meta(description="backends in the table, and separately pools"), ADVANCED] = (
        10_000
    )
    drain_s: Annotated[Seconds, Meta(description="a stopping node waits this long for requests in flight")] = 10.0
