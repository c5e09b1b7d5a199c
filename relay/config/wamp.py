"""Settings for WAMP: a listener's ``wamp`` section."""

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._procedures import WampMethod
from relay.config.auth import Permit
from relay.config.types import Name, Positive, PositiveSeconds, Seconds, Secret, Section, Text


class HttpBridge(Section, frozen=True, kw_only=True):
    """A path at which programs publish or call with a POST request, as with Crossbar.io's HTTP bridge."""

    path: Annotated[str, Meta(description="URL path", pattern="^/[^?#*\\s]*$")]
    kind: Annotated[Literal["publisher", "caller"], Meta(description="whether requests publish or call")]
    permissions: Annotated[Permit, Meta(description="permissions of the requests")]
    realm: Annotated[Name, Meta(description="realm of the topics or procedures")] = "default"
    authrole: Annotated[str, Meta(description="role of the requests, for the authorizer; empty: `anonymous`")] = ""
    key: Annotated[str, Meta(description="name of `secret` in signed requests")] = ""
    secret: Annotated[Secret | None, Meta(description="secret that signs requests; null: they need no signature")] = (
        None
    )
    timestamp_age_s_max: Annotated[
        Seconds, Meta(description="how far a signed request's time may be from the node's; 0: no limit")
    ] = 300.0
    allow: Annotated[tuple[Text, ...], Meta(description="networks (CIDR) that may send requests; empty: all")] = ()
    origins: Annotated[
        tuple[Text, ...], Meta(description="cross-origin pages that may send requests, with `*` as a wildcard")
    ] = ()
    tls_required: Annotated[bool, Meta(description="refuse requests that do not reach the node over TLS")] = False
    body_bytes_max: Annotated[Positive, Meta(description="largest request body")] = 1_048_576


class LoginCookie(Section, frozen=True, kw_only=True):
    """The cookie with which a WAMP client that has logged in once can log in again, by the method `cookie`."""

    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.-]+\Z", description="the cookie's name")] = "cbtid"
    lifetime_s: Annotated[PositiveSeconds, Meta(description="how long a login is remembered")] = 604_800.0
    secure: Annotated[bool, Meta(description="mark it as Secure even without `tls`, as behind a proxy")] = False
    same_site: Annotated[Literal["Strict", "Lax", "None"], Meta(description="its SameSite attribute")] = "Lax"


class Wamp(Section, frozen=True, kw_only=True):
    """Options for WAMP clients. See docs/integrations/wamp.md."""

    realms: Annotated[
        tuple[Name, ...],
        Meta(
            description="realms that anonymous clients may join; empty: the listener's own, also under the name "
            "`realm1`, as in WAMP's tutorials. Clients who log in join the realm of their login, whatever this list "
            "says"
        ),
    ] = ()
    timeout_unit: Annotated[
        Literal["ms", "s"],
        Meta(description="unit of a call's `timeout` option; clients written for Crossbar may use seconds"),
    ] = "ms"
    cancel_error: Annotated[
        Literal["auto", "always", "never"],
        Meta(
            description="whether a cancelled call gets an error reply; `auto`: yes, except for autobahn-js (which "
            "would disconnect) unless the mode is `kill`"
        ),
    ] = "auto"
    testaments_max: Annotated[
        Positive, Meta(description="testaments (events published after a session ends) per session")
    ] = 10
    testament_bytes_max: Annotated[Positive, Meta(description="total size of a session's testaments")] = 16_384
    methods: Annotated[
        tuple[WampMethod, ...],
        Meta(description="accepted login methods; a client gets the first of its own that is listed. Empty: all"),
    ] = ()
    conventions: Annotated[
        Literal["standard", "crossbar", "crossbar-exact"],
        Meta(
            description="`crossbar`: `get_events` returns the newest events first, GOODBYE is answered with "
            "`wamp.close.normal`, guests must name a realm, `realms` also binds the guests of other protocols (who "
            "keep the listener's own realm if `protocols` lists one), and without `http` the WebSocket path `/` stands "
            "for any path. `crossbar-exact`: the same, and logins, the "
            "meta API, authenticators, authorizers and HTTP bridges also have Crossbar's messages"
        ),
    ] = "standard"
    uris: Annotated[
        Literal["escaped", "verbatim"],
        Meta(
            description="how URIs map to names. `verbatim`: the URI is the name, as in permissions. `escaped`, for "
            "Crossbar's URIs: `%`, `*` and a leading `$` become `%25`, `%2A` and `%24`, so clients cannot use a name "
            "with `%2E`. Authorizers, rules and components use `escaped` only if every listener has it"
        ),
    ] = "verbatim"
    strict_map_keys: Annotated[
        bool,
        Meta(
            description="do not send autobahn-python a MessagePack map whose keys are neither strings nor bytes, which "
            "would disconnect it; false: send such maps, which it can read if it uses u-msgpack"
        ),
    ] = True
    cookie: Annotated[LoginCookie | None, Meta(description="remember logins by cookie; null: no")] = None
    http_bridges: Annotated[tuple[HttpBridge, ...], Meta(description="paths for publishing and calling over HTTP")] = ()

    @property
    def follows_crossbar(self) -> bool:
        """Whether either of Crossbar's conventions applies."""
        return self.conventions != "standard"

    @property
    def is_crossbar_exact(self) -> bool:
        """Whether clients also receive Crossbar's messages."""
        return self.conventions == "crossbar-exact"
