"""Converts the configuration of Centrifugo 5 or 6 to a relay configuration.

Settings are looked up by their names in version 6, and ``V5_NAMES`` translates those names to version 5.

The result must never allow more than the original did. The generated listeners accept only Centrifuge clients, but an
operator may enable other protocols later, and relay's permissions apply to all protocols. A permission is therefore
granted only if it is safe with every protocol.

A setting that cannot be converted might restrict access. If the file has such a setting, the generated listeners
therefore deny all clients. The exceptions are the settings that match ``UNRELATED_TO_ACCESS``.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any, Final

from relay.config.centrifuge import TRANSPORTS
from relay.config.imports.source_file import CLOSED, ForeignConfig, Json, listen_address
from relay.config.loader.parsers import read_file
from relay.config.types import SECONDS_MAX
from relay.core.auth.jwt_keys import SECRET_BYTES_MIN
from relay.errors import ConfigError

V6_SECTIONS: Final = ("http_server", "http_api", "client", "channel")
V5_NAMES: Final = (
    ("http_server.tls.enabled", "tls"),
    ("http_server.tls.cert_pem", "tls_cert"),
    ("http_server.tls.key_pem", "tls_key"),
    ("http_server.tls.client_ca_pem", "tls_client_ca"),
    ("http_server.tls_autocert.enabled", "tls_autocert"),
    ("http_server.", ""),
    ("http_api.disabled", "api_disable"),
    ("http_api.", "api_"),
    ("client.token.", "token_"),
    ("client.allow", "allow"),
    ("client.proxy.connect.enabled", "proxy_connect_endpoint"),
    ("client.subscription_token.enabled", "separate_subscription_token_config"),
    ("client.", "client_"),
    ("channel.without_namespace.", ""),
    ("channel.namespaces", "namespaces"),
    ("channel.", "channel_"),
    ("websocket.disabled", "websocket_disable"),
    ("websocket.", "websocket_"),
)
"""Pairs of name prefixes: a prefix in version 6, and the equivalent in version 5. The first matching pair applies."""
SYNTAX: Final = {"private_prefix": "$", "namespace_boundary": ":", "user_boundary": "#", "user_separator": ","}
LIMITS: Final = (
    ("client.channel_limit", "subscriptions_max", 128),
    ("client.connection_limit", "connections_max", 0),
    ("client.user_connection_limit", "sessions_per_user_max", 0),
)
UNRELATED_TO_ACCESS: Final = re.compile(
    r"(log|admin|engine|broker|presence_manager|redis|nats|tarantool|prometheus|graphite|opentelemetry|health|debug"
    r"|swagger|usage_stats|node|name|pid_file|shutdown|consumers|grpc_api|uni_grpc|webtransport|rpc|proxy|proxies"
    r"|granular_proxy_mode|(client|channel)\.proxy|(http_)?api.error_mode|websocket.(read|write|compression|use_write)"
    r"|client.(ping_interval|pong_timeout|presence|queue_max_size|concurrency|insecure))([._].*)?"
    r"|(.*[._])?(history_meta_ttl|force_positioning|allow_positioning|force_push_join_leave|force_recovery_mode"
    r"|delta_publish|allow_tags_filter)"
)
"""Matches the settings, in version 5 or 6, that can be ignored without giving clients more access."""


def convert(path: str) -> tuple[Json, list[str]]:
    """Return the relay configuration and notes on what was not converted. Raises ``ConfigError``."""
    old = ForeignConfig(_lower_case(read_file(path, settings=None)[0]))
    try:
        return _Importer(old).convert(), old.remarks("not converted")
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def _lower_case(tree: Any) -> Any:
    """Convert all keys to lower case, because Centrifugo ignores their case."""
    if isinstance(tree, dict):
        return {str(key).lower(): _lower_case(value) for key, value in tree.items()}
    if isinstance(tree, list):
        return [_lower_case(item) for item in tree]
    return tree


class _Importer:
    def __init__(self, old: ForeignConfig) -> None:
        self._old = old
        self._is_v6 = any(old.parts(section) for section in V6_SECTIONS)
        self._insecure = self._pop("client.insecure", False)
        self._allows_anonymous = self._pop("client.allow_anonymous_connect_without_token", False) or self._insecure
        if self._pop_flags("client.proxy.connect.enabled"):
            self._allows_anonymous = False
            self._note("client.proxy.connect.enabled", "clients need a token until you set up `auth.http`")

        self._has_default_syntax = True
        for name, default in SYNTAX.items():
            if self._pop(f"channel.{name}", default) != default:
                self._has_default_syntax = False
                self._note(f"channel.{name}", f"relay always uses `{default}`, so no permissions are granted")

        self._user_permissions: dict[str, list[str]] = {}
        self._anonymous_permissions: dict[str, list[str]] = {}
        self._protocol_options: Json = {"history_max": self._pop("client.history_max_publication_limit", 300) or 300}

    def convert(self) -> Json:
        old = self._old
        old.notes.append("CENTRIFUGO_* environment variables and command-line flags were not read")

        channels = []
        for index in old.parts(self._key_in_file("channel.namespaces")):
            name = self._pop(f"channel.namespaces.{index}.name", "")
            if not re.fullmatch(r"[-\w.]+", name):
                raise ConfigError(
                    f"{self._key_in_file('channel.namespaces')}.{index}.name: expected a namespace's name"
                )
            channels.append(self._convert_namespace(f"channel.namespaces.{index}", name.replace(".", "%2E") + ".**"))
        channels.append(self._convert_namespace("channel.without_namespace", "*"))

        limits = {}
        for key, name, default in LIMITS:
            limit = self._pop(key, default)
            if limit:
                limits[name] = limit
        auth = {"anonymous": {"enabled": False}, "jwt": self._convert_issuers()}
        api = self._convert_api()
        history = {"recovery_messages_max": self._pop("client.recovery_max_publication_limit", 300) or 300}

        listeners = self._convert_listeners()
        unsupported = [key for key in old.remaining() if not UNRELATED_TO_ACCESS.fullmatch(key)]
        if unsupported:
            old.notes.append(f"the listeners are closed (see `deny`): {', '.join(unsupported)} may restrict access")
            listeners = [listener | CLOSED for listener in listeners]
        return {
            "listeners": listeners,
            "auth": auth,
            "api": api,
            "channels": channels,
            "history": history,
            "limits": limits,
        }

    def _key_in_file(self, key: str) -> str:
        """Return the name that a version 6 setting has in this file."""
        if not self._is_v6:
            for v6_prefix, v5_prefix in V5_NAMES:
                if key.startswith(v6_prefix):
                    return v5_prefix + key.removeprefix(v6_prefix)
        return key

    def _pop(self, key: str, default: Any) -> Any:
        return self._old.take(self._key_in_file(key), default)

    def _pop_flags(self, *keys: str) -> bool:
        """Mark the settings ``keys`` as converted, and return whether any has a value other than "", false or 0."""
        values = [self._pop(key, "").lower() for key in keys]
        return any(value not in ("", "false", "0") for value in values)

    def _note(self, key: str, text: str) -> None:
        self._old.notes.append(f"{self._key_in_file(key)}: {text}")

    # --- namespaces -------------------------------------------------------------------------------------------------

    def _convert_namespace(self, key: str, pattern: str) -> Json:
        """Add the permissions that the Centrifugo namespace at ``key`` grants, and return a channel rule for it."""
        allowed = {
            (action, role): self._pop(f"{key}.allow_{action}_for_{role}", False) or self._insecure
            for action in ("subscribe", "publish", "presence", "history")
            for role in ("client", "subscriber", "anonymous")
        }
        self._grant_permissions(key, pattern, allowed)
        if self._old.texts(self._key_in_file(f"{key}.allowed_delta_types")):
            self._protocol_options.setdefault("delta", []).append(pattern)

        def every_subscriber_may(action: str) -> bool:
            """Return whether Centrifugo allows ``action`` for every subscriber in this namespace.

            relay can enable presence or history only for all of a channel's subscribers at once.
            """
            has_anonymous_subscribers = self._allows_anonymous and pattern in self._anonymous_permissions.get(
                "subscribe", ()
            )
            users_may = allowed[action, "client"] or allowed[action, "subscriber"]
            return bool(users_may and (allowed[action, "anonymous"] or not has_anonymous_subscribers))

        presence = self._pop(f"{key}.presence", False)
        join_leave = self._pop(f"{key}.join_leave", False)
        if (presence or join_leave) and not (presence and every_subscriber_may("presence")):
            presence = False
            self._note(f"{key}.presence", "off, because in relay it would show subscribers more than it did")
        rule = {"pattern": pattern, "presence": presence, "joined_left": join_leave}
        return rule | self._convert_history(key, every_subscriber_may("history"))

    def _grant_permissions(self, key: str, pattern: str, allowed: dict[tuple[str, str], bool]) -> None:
        """Add ``pattern`` to the permissions. ``allowed`` holds Centrifugo's switch for each action and role."""
        needed = {action for (action, _), is_allowed in allowed.items() if is_allowed}
        withheld = self._withheld_actions(key, pattern, needed)

        for permissions, is_anonymous in ((self._user_permissions, False), (self._anonymous_permissions, True)):
            may_subscribe = False
            for action in ("subscribe", "publish", "presence"):
                if action in withheld or (is_anonymous and not allowed[action, "anonymous"]):
                    continue
                if allowed[action, "client"] or (allowed[action, "subscriber"] and may_subscribe):
                    permissions.setdefault(action, []).append(pattern)
                    if action == "subscribe":
                        may_subscribe = True

        if allowed["publish", "subscriber"] and pattern not in self._user_permissions.get("publish", ()):
            self._note(f"{key}.allow_publish_for_subscriber", "not granted; a subscription never allows publishing")

    def _withheld_actions(self, key: str, pattern: str, needed: set[str]) -> set[str]:
        """Return the actions that relay cannot safely allow in a namespace.

        ``needed`` holds the actions that Centrifugo allows there. A note is added for each of them that is withheld.
        """

        def has_proxy(kind: str) -> bool:
            names = [f"{kind}_proxy_enabled"] if self._is_v6 else [f"proxy_{kind}", f"{kind}_proxy_name"]
            return self._pop_flags(*(f"{key}.{name}" for name in names))

        reasons: dict[str, str] = {}
        if pattern == "*":
            reasons["subscribe"] = "other protocols, if enabled, could read top-level $ channels; add it if none are"
            reasons["presence"] = "it would also show which users are online"
        user_limited = self._pop(f"{key}.allow_user_limited_channels", False)
        if user_limited:
            reasons["subscribe"] = "other protocols, if enabled, could read user-limited channels"
        if has_proxy("subscribe"):
            reasons["subscribe"] = "relay has no subscribe proxy; issue subscription tokens"
        if has_proxy("publish"):
            reasons["publish"] = "relay has no publish proxy"

        has_stream_proxy = has_proxy("subscribe_stream")
        has_regex = self._pop_flags(f"{key}.channel_regex")
        subscription_type = self._pop(f"{key}.subscription_type", "stream")
        if has_stream_proxy or has_regex or subscription_type != "stream" or not self._has_default_syntax:
            reason = "relay has no channel_regex, stream proxy, other subscription types or other separators"
            reasons = dict.fromkeys(("subscribe", "publish", "presence"), reason)
        elif user_limited:
            personal = pattern.rstrip("*") + "#{user}"
            self._protocol_options["user_channels"] = True
            self._user_permissions.setdefault("subscribe", []).append(personal)
            self._note(f"{key}.allow_user_limited_channels", f"only {personal} is granted; use tokens for the others")

        for action in sorted(needed & reasons.keys()):
            self._old.notes.append(f'permissions: {action} is not granted for "{pattern}": {reasons[action]}')
        return set(reasons)

    def _convert_history(self, key: str, readable: bool) -> Json:
        size = self._pop(f"{key}.history_size", 0)
        age_s = self._old.seconds(self._key_in_file(f"{key}.history_ttl"), "0s")
        recoverable = self._pop_flags(f"{key}.force_recovery", f"{key}.allow_recovery")
        if not (size and age_s):
            return {}
        if not (readable or recoverable):
            self._note(f"{key}.history_size", "no history is kept, because in relay every subscriber could read it")
            return {}
        if not readable:
            self._protocol_options["history_max"] = 0
            self._note(f"{key}.history_size", "clients may recover this history but not read it, so history_max is 0")
        return {"history": {"messages_max": size, "age_s_max": min(age_s, SECONDS_MAX)}}

    # --- credentials ------------------------------------------------------------------------------------------------

    def _convert_issuers(self) -> list[Json]:
        token = "client.token"
        secret = self._pop(f"{token}.hmac_secret_key", "")
        url = self._pop(f"{token}.jwks_public_endpoint", "")
        for name in ("rsa_public_key", "ecdsa_public_key"):
            if self._pop_flags(f"{token}.{name}"):
                self._note(f"{token}.{name}", "save the key to a file, and add it to `auth.jwt` as public_key_file")
        if self._pop_flags(f"{token}.audience_regex", f"{token}.issuer_regex"):
            self._old.notes.append("audience_regex, issuer_regex: no token is accepted; list each issuer in `auth.jwt`")
            return []

        issuer: Json
        if url:  # Centrifugo then ignores the other keys
            issuer = {"algorithms": ["RS256", "ES256", "EdDSA"], "jwks_url": url}
        elif len(secret.encode()) >= SECRET_BYTES_MIN:
            issuer = {"algorithms": ["HS256"], "secret": secret}
        else:
            self._note(f"{token}.hmac_secret_key", f"`auth.jwt` needs a secret of at least {SECRET_BYTES_MIN} bytes")
            return []

        for old_name, new_name in (("audience", "audience"), ("issuer", "issuer"), ("user_id_claim", "user_claim")):
            value = self._pop(f"{token}.{old_name}", "")
            if value:
                issuer[new_name] = value
        # Existing tokens may have claims with relay's default names, which meant nothing to Centrifugo.
        issuer |= {f"{claim}_claim": f"relay_{claim}" for claim in ("permissions", "subscriptions", "realm")}
        self._old.notes.append("tokens: `channels` and `subs` in a connection token need the subscribe permission")
        self._old.notes.append("tokens: leeway_s is 0, so keep the clocks of this host and the token issuer in sync")
        return [issuer | {"leeway_s": 0, "permissions": self._user_permissions}]

    def _convert_api(self) -> Json:
        key = self._pop("http_api.key", "")
        if self._pop("http_api.insecure", False):
            self._note("http_api.insecure", "back ends need a key; `relay key api NAME --role operate` makes one")
        if self._pop("http_api.disabled", False) or not key:
            return {}
        digest = hashlib.sha256(key.encode()).hexdigest()
        return {"keys": [{"name": "centrifugo", "role": "operate", "hash": f"sha256${digest}"}]}

    # --- listeners --------------------------------------------------------------------------------------------------

    def _convert_listeners(self) -> list[Json]:
        host = self._pop("http_server.address", "")
        port = self._pop("http_server.port", 8000)
        http = {"page": False, "events": False, "metrics": "off"}
        tls = self._convert_tls()
        self._protocol_options["transports"] = [transport for transport in TRANSPORTS if self._has_transport(transport)]
        web: Json = {
            "name": "web",
            "address": listen_address(host, port, self._old.notes),
            "protocols": ["http", "websocket", "centrifuge"],
            "http": http,
            "centrifuge": self._protocol_options,
            **tls,
        }
        web["websocket"] = {
            "native": False,
            "origins": self._old.texts(self._key_in_file("client.allowed_origins")),
            "compression": self._pop("websocket.compression", False),
            "message_bytes_max": self._pop("websocket.message_size_limit", 0) or 65_536,
        }
        if self._allows_anonymous:
            web["anonymous"] = {"access": "public", "names": False, "permissions": self._anonymous_permissions}

        internal_host = self._pop("http_server.internal_address", "") or host
        internal_port = self._pop("http_server.internal_port", 0) or port
        if self._pop("http_api.external", False) or (internal_host, internal_port) == (host, port):
            return [web]
        web["http"] = http | {"api": False}
        address = listen_address(internal_host, internal_port, self._old.notes)
        internal = {"name": "internal", "address": address, "protocols": web["protocols"], "http": http}
        return [web, internal | {"websocket": {"native": False}, "centrifuge": {"transports": []}} | tls]

    def _has_transport(self, name: str) -> bool:
        if name == "websocket":
            return not self._pop("websocket.disabled", False)
        return self._pop_flags(f"{name}.enabled" if self._is_v6 else name)

    def _convert_tls(self) -> Json:
        tls = "http_server.tls"
        files = [self._pop(f"{tls}.{name}_pem", "") for name in ("cert", "key", "client_ca")]
        automatic = self._pop_flags("http_server.tls_autocert.enabled")
        if not (self._pop(f"{tls}.enabled", False) or automatic):
            return {}

        # In place of a path, Centrifugo also takes the PEM text itself or its base64 encoding.
        inline = any(re.search(r"-----BEGIN|\A[A-Za-z0-9+/=\s]{200,}\Z", file) for file in files)
        inline |= self._pop_flags("tls_client_ca_pem", "tls_cert_pem", "tls_key_pem")
        certificate, key, client_ca = files
        if automatic or inline or not (certificate and key):
            self._note(f"{tls}.enabled", "the listeners are closed (see `deny`) until you give them `tls` with files")
            return CLOSED
        clients = {"client_ca": client_ca, "client_required": True} if client_ca else {}
        return {"tls": {"certificate": certificate, "key": key, **clients}}
