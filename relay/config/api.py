"""Settings for the HTTP API: API keys, roles and limits."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._credentials import AuthRole
from relay.config._markers import ADVANCED, NEEDS_RESTART
from relay.config.types import Name, Positive, PositiveSeconds, Section, Text

Role = Literal["read", "publish", "operate", "admin"]


class ApiKey(Section, frozen=True, kw_only=True):
    """An API key. `relay key api` creates one and prints this section."""

    name: Annotated[Name, Meta(description="name of the key's owner, for the log")]
    hash: Annotated[
        str,
        Meta(
            pattern=r"^sha256\$[0-9a-f]{64}$",
            description="hash of the key; the configuration never holds the key itself",
        ),
    ]
    role: Annotated[
        Role,
        Meta(
            description="`read`: view everything except secrets; `publish`: only publish, push and call; `operate`: "
            "both, and manage sessions, channels and queues; `admin`: everything, but backups and the key-value store "
            "only if `realm` is `*`"
        ),
    ] = "publish"
    realm: Annotated[
        str,
        Meta(
            description="realm that the key may use; `*`: the one that each request names; empty: like `*` for an "
            "`admin`, and otherwise all realms for sessions and revocations, but `default` for everything else"
        ),
    ] = "default"
    names: Annotated[
        tuple[Name, ...], Meta(description="channels, users, procedures and queues that the key may send messages to")
    ] = ("**",)
    session_listeners: Annotated[
        tuple[Text, ...],
        Meta(
            description="names of the listeners on which the key also opens a client session, as the `relay` command "
            "needs; empty: the key works only in the HTTP and gRPC APIs"
        ),
    ] = ()
    may_log_out: Annotated[
        bool, Meta(description="whatever its role, the key may run `token.revoke` for the users in `names`")
    ] = False
    authrole: AuthRole = ""


class ApiCertificate(Section, frozen=True, kw_only=True):
    """A client certificate that grants access to the API on a listener with `tls.client_ca`."""

    name: Annotated[Name, Meta(description="common name of the certificate")]
    role: Annotated[Role, Meta(description="role that the certificate grants; see `api.keys`")] = "publish"
    realm: Annotated[str, Meta(description="realm that the certificate may use; see `api.keys`")] = "default"
    names: Annotated[
        tuple[Name, ...], Meta(description="names that the certificate may send messages to; see `api.keys`")
    ] = ("**",)
    authrole: AuthRole = ""


class Api(Section, frozen=True, kw_only=True):
    """The HTTP API at `/api/v1` (docs/guides/http-api.md), on listeners with `http`."""

    keys: Annotated[tuple[ApiKey, ...], Meta(description="keys that may use the API")] = ()
    certificates: Annotated[
        tuple[ApiCertificate, ...], Meta(description="client certificates that may use the API")
    ] = ()
    this_machine: Annotated[
        Literal["auto", "nobody", "read", "publish", "operate", "admin"],
        Meta(
            description="role of local programs that have no key; `auto`: `publish` if the node runs without a "
            "configuration file, otherwise `nobody`"
        ),
    ] = "auto"
    login_s: Annotated[
        PositiveSeconds, Meta(description="lifetime of the temporary keys issued by `POST /api/v1/login`")
    ] = 43_200.0
    logins_max: Annotated[
        Positive, Meta(description="maximum number of temporary keys; beyond it, the oldest is revoked"), ADVANCED
    ] = 1000
    request_bytes_max: Annotated[Positive, Meta(description="largest request body"), NEEDS_RESTART] = 2_097_152
    refusals_max: Annotated[
        Positive, Meta(description="recent rejections kept for the console; similar ones count as one"), ADVANCED
    ] = 200
    nodes_timeout_s: Annotated[
        PositiveSeconds,
        Meta(description="time limit for responses from other nodes; the result lists those that did not respond"),
    ] = 3.0
    log_lines_max: Annotated[Positive, Meta(description="recent log entries kept for the console"), ADVANCED] = 1000
    traces_max: Annotated[Positive, Meta(description="concurrent live traces")] = 10
    traced_per_s_max: Annotated[
        Positive, Meta(description="messages per second shown in live traces; the rest are only counted")
    ] = 200
