"""Converts the configuration of Centrifugo 4, 5 or 6 to one that gives Centrifuge clients the same access.

A setting that cannot be converted might restrict access. If the file has such a setting, the generated listeners
therefore deny all clients. The exceptions are the settings that match ``UNRELATED_TO_ACCESS``.
"""

from __future__ import annotations

import hashlib
import os
import re
from typing import Final

from relay.compat.centrifuge.import_consumers import convert_consumers
from relay.compat.centrifuge.import_namespaces import NamespaceImporter
from relay.compat.centrifuge.import_proxies import ProxyImporter
from relay.compat.centrifuge.import_source import V5_NAMES as V5_NAMES
from relay.compat.centrifuge.import_source import V6_SECTIONS as V6_SECTIONS
from relay.compat.centrifuge.import_source import CentrifugoFile
from relay.compat.centrifuge.protocol.channels import name_of
from relay.config.centrifuge import TRANSPORTS
from relay.config.imports.defaults import UNLIMITED, differing_defaults
from relay.config.imports.source_file import CLOSED, PLACEHOLDER, Json, hmac_issuer, listen_address
from relay.config.loader.parsers import read_file
from relay.config.types import NAME_BYTES_MAX
from relay.errors import ConfigError

FIXED_SETTINGS: Final = {
    "channel.private_prefix": "$",
    "channel.namespace_boundary": ":",
    "channel.user_boundary": "#",
    "channel.user_separator": ",",
    "rpc.namespace_boundary": ":",
}
"""The settings of which relay supports only the default value."""
LIMITS: Final = (
    ("client.channel_limit", "subscriptions_max", 128),
    ("client.connection_limit", "connections_max", 0),
    ("client.user_connection_limit", "sessions_per_user_max", 0),
)
UNRELATED_TO_ACCESS: Final = re.compile(
    r"(log|admin|engine|broker|presence_manager|redis|nats|tarantool|prometheus|graphite|opentelemetry|health|debug"
    r"|swagger|usage_stats|node|name|pid_file|shutdown|consumers|grpc_api|uni_grpc|webtransport|rpc|proxy|proxies"
    r"|database|push_notifications|clickhouse_analytics|user_status|license|controller|map_broker|shared_poll|\$schema"
    r"|(client|channel)\.proxy|(http_)?api.error_mode|websocket.(read|write|compression|use_write|ping|pong)"
    r"|client.(ping_interval|pong_timeout|presence|queue_max_size|concurrency|insecure|stale_close_delay|expired"
    r"|channel_position|connect_include_server_time|connect_code|user_id_http_header|anonymous)"
    r"|publish|subscribe_to_publish|anonymous|recover|position|v3_use_offset|use_client_protocol_v1_by_default|sockjs"
    r")([._].*)?"
    r"|(.*[._])?(history_meta_ttl|presence_ttl|force_positioning|allow_positioning|force_recovery_mode"
    r"|delta_publish|allow_tags_filter)"
)
"""Matches the settings, in any version, that can be ignored without giving clients more access."""
_ORIGINAL_DEFAULTS: Final = {
    "limits.connections_max": UNLIMITED,
    "limits.connections_per_address_max": UNLIMITED,
    "limits.accepts_per_s_max": UNLIMITED,
    "limits.sessions_per_user_max": UNLIMITED,
    "limits.channel_members_max": UNLIMITED,
    "limits.presence_list_max": UNLIMITED,
}
GENERAL_NOTES: Final = (
    "CENTRIFUGO_* environment variables and command-line flags were not read",
    "other protocols, if you enable them, can use wildcards, and ignore `centrifuge.namespaces` and the prefix $",
)
TOKEN_NOTES: Final = (
    "tokens: unlike Centrifugo, relay rejects HS384 and HS512, and any `aud` unless you set `audience`",
    "tokens: sessions end when the token expires, not 25 seconds later; keep the clocks in sync",
)
RSA_ALGORITHMS: Final = ("RS256", "RS384", "RS512")
ECDSA_ALGORITHMS: Final = ("ES256", "ES384", "ES512")


def convert(path: str) -> tuple[Json, list[str]]:
    """Return the relay configuration and notes on what was not converted. Raises ``ConfigError``."""
    file = CentrifugoFile(read_file(path, settings=None)[0])
    try:
        return _Importer(file).convert(), file.settings.remarks("not converted")
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


class _Importer:
    def __init__(self, file: CentrifugoFile) -> None:
        self._file = file
        self._notes = file.settings.notes
        is_insecure = file.take("client.insecure", False)
        self._allows_anonymous = file.take("client.allow_anonymous_connect_without_token", False) or is_insecure
        self._proxies = ProxyImporter(file)
        self._namespaces = NamespaceImporter(file, self._proxies, is_insecure)
        self._protocol_options = self._namespaces.protocol_options

    def convert(self) -> Json:
        file = self._file
        self._notes += GENERAL_NOTES
        self._namespaces.convert()
        self._protocol_options["history_max"] = file.take("client.history_max_publication_limit", 300) or 300

        hooks = self._namespaces.hooks
        refresh_proxy = self._proxies.for_connections("refresh")
        if refresh_proxy:
            hooks.append({"event": "refresh", **refresh_proxy})
            self._protocol_options["client_refresh"] = False

        settings = {
            "auth": self._convert_auth(),
            "api": self._convert_api(),
            "http_hooks": hooks,
            "bridges": list(convert_consumers(file)),
            "channels": self._namespaces.rules,
            "history": {"recovery_messages_max": file.take("client.recovery_max_publication_limit", 300) or 300},
            "limits": self._convert_limits(),
        }
        listeners = self._convert_listeners()
        unsupported = self._unsupported_restrictions()
        if unsupported:
            self._notes.append(f"the listeners are closed (see `deny`): {', '.join(unsupported)} may restrict access")
            listeners = [listener | CLOSED for listener in listeners]
        self._notes += differing_defaults("Centrifugo", _ORIGINAL_DEFAULTS, settings)
        return {"listeners": listeners, **settings}

    def _unsupported_restrictions(self) -> list[str]:
        """Return the settings that may restrict access and have not been converted."""
        file = self._file
        changed = [key for key, default in FIXED_SETTINGS.items() if file.take(key, default) != default]
        if 0 < file.take("channel.max_length", NAME_BYTES_MAX) < NAME_BYTES_MAX:
            changed.append("channel.max_length")

        file.settings.drop_disabled_sections()
        unknown = [key for key in file.settings.remaining() if not UNRELATED_TO_ACCESS.fullmatch(key)]
        return [*map(file.key_in_file, changed), *unknown]

    def _convert_limits(self) -> Json:
        limits = {}
        for key, name, default in LIMITS:
            limit = self._file.take(key, default)
            if limit:
                limits[name] = limit

        single_connection = "client.subscribe_to_user_personal_channel.single_connection"
        if self._file.take(single_connection, False):
            limits["sessions_per_user_max"] = 1
            self._file.note(single_connection, "relay rejects a user's second connection instead of closing the first")
        return limits

    # --- credentials ------------------------------------------------------------------------------------------------

    def _convert_auth(self) -> Json:
        access: Json = {"permissions": self._namespaces.users, "guest_permissions": self._namespaces.guests}
        personal = "client.subscribe_to_user_personal_channel"
        namespace = self._file.take(f"{personal}.personal_channel_namespace", "")
        if self._file.take(f"{personal}.enabled", False):
            access["subscriptions"] = [f"{name_of(namespace)}.#{{user}}" if namespace else "#{user}"]
            self._file.note(f"{personal}.enabled", "the personal channel has no recovery and no join or leave events")

        auth: Json = {"anonymous": {"enabled": False}}
        connect_proxy = self._proxies.for_connections("connect")
        if connect_proxy:
            auth["http"] = [connect_proxy | access]
        elif connect_proxy is not None:
            self._allows_anonymous = False  # The proxy could have rejected these clients.

        if self._file.take("client.disallow_anonymous_connection_tokens", False):
            del access["guest_permissions"]
        keys = self._convert_keys(needs_tokens=not connect_proxy and not self._allows_anonymous)
        claim_options = self._convert_claim_options()
        auth["jwt"] = [key | claim_options | access for key in keys]
        if keys:
            self._notes += TOKEN_NOTES
        return auth

    def _convert_keys(self, needs_tokens: bool) -> list[Json]:
        """Return the key settings of each entry in ``auth.jwt``."""
        file = self._file
        keys = []
        secret = file.take("client.token.hmac_secret_key", "")
        if secret:
            keys.append(hmac_issuer(secret, self._notes))
        previous_secret = file.take("client.token.hmac_previous_secret_key", "")
        if file.take_any("client.token.hmac_previous_secret_key_valid_until"):
            file.note("client.token.hmac_previous_secret_key", "not accepted, because relay cannot limit it by date")
        elif previous_secret:
            keys.append({"name": "previous", **hmac_issuer(previous_secret, self._notes)})

        rsa_key = file.take("client.token.rsa_public_key", "")
        if rsa_key:  # An entry uses its key with only one algorithm.
            keys += [{"name": name.lower(), "algorithms": [name], "public_key": rsa_key} for name in RSA_ALGORITHMS]
        ecdsa_key = file.take("client.token.ecdsa_public_key", "")
        if ecdsa_key:
            keys.append({"name": "ecdsa", "algorithms": list(ECDSA_ALGORITHMS), "public_key": ecdsa_key})

        url = file.take("client.token.jwks_public_endpoint", "")
        if url:  # Centrifugo then ignores the other keys.
            return [{"algorithms": [*RSA_ALGORITHMS, *ECDSA_ALGORITHMS, "EdDSA"], "jwks_url": url}]
        return keys or self._key_from_environment(needs_tokens)

    def _key_from_environment(self, needs_tokens: bool) -> list[Json]:
        """Refer to Centrifugo's variable for the secret, unless the file shows that clients log in without one."""
        key = "client.token.hmac_secret_key"
        variable = "CENTRIFUGO_" + self._file.key_in_file(key).replace(".", "_").upper()
        if not needs_tokens and variable not in os.environ:
            self._file.note(key, f"not in the file, so no token is accepted; to use tokens, import with {variable} set")
            return []
        self._file.note(key, f"not in the file, so relay reads it from {variable}")
        return [{"algorithms": ["HS256"], "secret": {"env": variable}}]

    def _convert_claim_options(self) -> Json:
        options: Json = {"leeway_s": 0, "granted_channels_claims": ["channels", "subs"], "meta_claim": "meta"}
        for old_name, new_name in (("audience", "audience"), ("issuer", "issuer"), ("user_id_claim", "user_claim")):
            value = self._file.take(f"client.token.{old_name}", "")
            if value:
                options[new_name] = value

        for name in ("audience", "issuer"):
            if self._file.take_any(f"client.token.{name}_regex"):
                options[name] = "REPLACE-ME"
                self._file.note(
                    f"client.token.{name}_regex", f"no token is accepted until you set `{name}` in auth.jwt"
                )
        # Existing tokens may have claims with relay's default names, which meant nothing to Centrifugo.
        return options | {f"{claim}_claim": f"relay_{claim}" for claim in ("permissions", "subscriptions", "realm")}

    def _convert_api(self) -> Json:
        key = self._file.take("http_api.key", "")
        if self._file.take("http_api.insecure", False):
            self._file.note("http_api.insecure", "back ends need a key; `relay key api NAME --role operate` makes one")
        if self._file.take("http_api.disabled", False) or not key:
            return {}
        if PLACEHOLDER.fullmatch(key):
            self._file.note("http_api.key", "this is a placeholder; add the hash of the real key to `api.keys`")
            return {}
        digest = hashlib.sha256(key.encode()).hexdigest()
        return {"keys": [{"name": "centrifugo", "role": "operate", "hash": f"sha256${digest}"}]}

    # --- listeners --------------------------------------------------------------------------------------------------

    def _convert_listeners(self) -> list[Json]:
        host = self._file.take("http_server.address", "")
        port = self._file.take("http_server.port", 8000)
        http = {"page": False, "events": False, "metrics": "off"}
        tls = self._convert_tls()
        self._protocol_options["transports"] = [transport for transport in TRANSPORTS if self._has_transport(transport)]
        web: Json = {
            "name": "web",
            "address": listen_address(host, port, self._notes),
            "protocols": ["http", "websocket", "centrifuge"],
            "http": http,
            "centrifuge": self._protocol_options,
            **tls,
        }
        web["websocket"] = {
            "native": False,
            "origins": self._file.take_list("client.allowed_origins"),
            "compression": self._file.take("websocket.compression", False),
            "message_bytes_max": self._file.take("websocket.message_size_limit", 0) or 65_536,
        }
        if self._allows_anonymous:
            web["anonymous"] = {"access": "public", "names": False, "permissions": self._namespaces.guests}

        internal_host = self._file.take("http_server.internal_address", "") or host
        internal_port = self._file.take("http_server.internal_port", 0) or port
        if self._file.take("http_api.external", False) or (internal_host, internal_port) == (host, port):
            return [web]
        web["http"] = http | {"api": False}
        address = listen_address(internal_host, internal_port, self._notes)
        internal = {"name": "internal", "address": address, "protocols": web["protocols"], "http": http}
        api_only = {"transports": [], "namespaces": self._protocol_options["namespaces"]}
        return [web, internal | {"websocket": {"native": False}, "centrifuge": api_only} | tls]

    def _has_transport(self, name: str) -> bool:
        if name == "websocket":
            return not self._file.take("websocket.disabled", False)
        return self._file.take_any(f"{name}.enabled" if self._file.is_v6 else name)

    def _convert_tls(self) -> Json:
        tls = "http_server.tls"
        files = [self._file.take(f"{tls}.{name}_pem", "") for name in ("cert", "key", "client_ca")]
        automatic = self._file.take_any("http_server.tls_autocert.enabled")
        if not (self._file.take(f"{tls}.enabled", False) or automatic):
            return {}

        # In place of a path, Centrifugo also takes the PEM text itself or its base64 encoding.
        inline = any(re.search(r"-----BEGIN|\A[A-Za-z0-9+/=\s]{200,}\Z", file) for file in files)
        inline |= self._file.take_any("tls_client_ca_pem", "tls_cert_pem", "tls_key_pem")
        certificate, key, client_ca = files
        if automatic or inline or not (certificate and key):
            self._file.note(
                f"{tls}.enabled", "the listeners are closed (see `deny`) until you give them `tls` with files"
            )
            return CLOSED
        clients = {"client_ca": client_ca, "client_required": True} if client_ca else {}
        return {"tls": {"certificate": certificate, "key": key, **clients}}


# A name from earlier releases.
SYNTAX: Final = {"private_prefix": "$", "namespace_boundary": ":", "user_boundary": "#", "user_separator": ","}
