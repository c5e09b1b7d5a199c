"""Converts the configuration of Centrifugo 4, 5 or 6 to one that gives Centrifuge clients the same access.

A setting that cannot be converted might restrict access. If the file has such a setting, the generated listeners
therefore deny all clients. The exceptions are the settings that match ``UNRELATED_TO_ACCESS``.

Options of version 3, such as ``publish``, are ignored, as in Centrifugo 4 and later. However, ``protected`` and
``…_disable_for_client`` close their namespace, or the listeners if they are at the top level of the file.
``client.connection_rate_limit`` becomes ``limits.accepts_per_s_max``, which also counts connections to the HTTP API.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

from relay.compat.centrifuge.import_consumers import convert_consumers
from relay.compat.centrifuge.import_namespaces import NamespaceImporter
from relay.compat.centrifuge.import_proxies import ProxyImporter
from relay.compat.centrifuge.import_source import CentrifugoFile
from relay.compat.centrifuge.import_tokens import convert_issuers
from relay.compat.centrifuge.protocol.channels import name_of
from relay.config.centrifuge import TRANSPORTS
from relay.config.imports.defaults import (
    NO_CONNECTION_LIMITS,
    UNLIMITED,
    align_size_limits,
    differing_defaults,
)
from relay.config.imports.go_syntax import read_go_file
from relay.config.imports.source_file import CLOSED, PLACEHOLDER, AccessNote, Json, listen_address
from relay.config.types import NAME_BYTES_MAX
from relay.errors import ConfigError

FIXED_SETTINGS: Final = {
    "channel.private_prefix": "$",
    "channel.namespace_boundary": ":",
    "channel.user_boundary": "#",
    "channel.user_separator": ",",
    "rpc.namespace_boundary": ":",
    "http_api.handler_prefix": "/api",
    "emulation.handler_prefix": "/emulation",
    **{f"{transport}.handler_prefix": f"/connection/{transport}" for transport in TRANSPORTS},
}
"""The settings of which relay supports only the default value."""
LIMITS: Final = (
    ("client.channel_limit", "subscriptions_max", 128),
    ("client.connection_limit", "connections_max", 0),
    ("client.connection_rate_limit", "accepts_per_s_max", 0),
    ("client.user_connection_limit", "sessions_per_user_max", 0),
)
UNRELATED_TO_ACCESS: Final = re.compile(
    r"(log|admin|engine|broker|presence_manager|redis|nats|tarantool|prometheus|graphite|opentelemetry|health|debug"
    r"|swagger|usage_stats|node|name|pid_file|shutdown|consumers|grpc_api|uni_grpc|webtransport|rpc|proxy|proxies"
    r"|database|push_notifications|clickhouse_analytics|user_status|license|controller|map_broker|shared_poll|\$schema"
    r"|(client|channel)\.proxy|(http_)?api.error_mode|(uni_)?websocket.(read|write|compression|use_write|ping|pong)"
    r"|client.(ping_interval|pong_timeout|presence|queue_max_size|concurrency|insecure|stale_close_delay|expired"
    r"|channel_position|connect_include_server_time|connect_code|user_id_http_header|anonymous)"
    r"|publish|subscribe_to_publish|anonymous|recover|position|v3_use_offset|use_client_protocol_v1_by_default|sockjs"
    r")([._].*)?"
    r"|(.*[._])?(history_meta_ttl|presence_ttl|force_positioning|allow_positioning|force_recovery_mode"
    r"|delta_publish|allow_tags_filter|max_request_body_size|message_size_limit|tls_autocert.http_addr)"
)
"""Matches the settings, in any version, that can be ignored without giving clients more access."""
_ORIGINAL_DEFAULTS: Final = {
    **NO_CONNECTION_LIMITS,
    "limits.frame_bytes_max": "65536 for clients, and no limit for the API",
    "limits.subscriptions_max": 128,
    "limits.presence_list_max": UNLIMITED,
}
GENERAL_NOTES: Final = (
    "CENTRIFUGO_* environment variables and command-line flags were not read",
    "other protocols, if you enable them, can use wildcards, and ignore `centrifuge.namespaces` and the prefix $",
)


def convert(path: str) -> tuple[Json, list[str]]:
    """Return the relay configuration and notes on what was not converted. Raises ``ConfigError``."""
    file = CentrifugoFile(read_go_file(path, is_typed=False))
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
        self._has_personal_channel = file.take("client.subscribe_to_user_personal_channel.enabled", False)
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
        self._note_health_path()
        unsupported = self._unsupported_restrictions()
        if unsupported:
            self._notes.append(
                AccessNote(f"the listeners are closed (see `deny`): {', '.join(unsupported)} may restrict access")
            )
            listeners = [listener | CLOSED for listener in listeners]
        converted = {"listeners": listeners, **settings}
        align_size_limits(converted)
        self._notes += differing_defaults("Centrifugo", _ORIGINAL_DEFAULTS, converted)
        return converted

    def _note_health_path(self) -> None:
        file = self._file
        # A file of version 6 may have no other section by which to recognize it.
        for key, path_key in (("health.enabled", "health.handler_prefix"), ("health", "health_handler_prefix")):
            if file.take_any(key):
                path = file.take(path_key, "/health")
                file.note(key, f"relay answers health checks at /healthz; point the probes of {path} there")

    def _unsupported_restrictions(self) -> list[str]:
        """Return the settings that may restrict access and have not been converted."""
        file = self._file
        changed = [key for key, default in FIXED_SETTINGS.items() if file.take(key, default) != default]
        changed = [key for key in changed if self._has_effect(key)]
        if 0 < file.take("channel.max_length", NAME_BYTES_MAX) < NAME_BYTES_MAX:
            changed.append("channel.max_length")

        file.settings.drop_disabled_sections()
        unknown = [key for key in file.settings.remaining() if not UNRELATED_TO_ACCESS.fullmatch(key)]
        return [*map(file.key_in_file, changed), *unknown]

    def _has_effect(self, key: str) -> bool:
        """Return whether the file enables a feature that depends on one of the ``FIXED_SETTINGS``."""
        has_user_channels = "user_channels" in self._namespaces.users
        if key == "channel.user_separator":
            return has_user_channels
        if key == "channel.user_boundary":
            return has_user_channels or self._has_personal_channel
        if key == "rpc.namespace_boundary":
            return "call" in self._namespaces.users
        return True

    def _convert_limits(self) -> Json:
        limits = {}
        for key, name, default in LIMITS:
            limit = self._file.take(key, default)
            if limit > 0:
                limits[name] = limit
        if "accepts_per_s_max" in limits:
            self._file.note("client.connection_rate_limit", "relay also counts new connections to the HTTP API")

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
        if self._has_personal_channel:
            access["subscriptions"] = [f"{name_of(namespace)}.#{{user}}" if namespace else "#{user}"]
            self._file.note(f"{personal}.enabled", "the personal channel has no recovery and no join or leave events")

        auth: Json = {"anonymous": {"enabled": False}}
        connect_proxy = self._proxies.for_connections("connect")
        if connect_proxy:
            auth["http"] = [connect_proxy | access]
        elif connect_proxy is not None:
            self._file.note_unsupported("client.proxy.connect", "no HTTP endpoint, so clients need a token")
            self._allows_anonymous = False  # The proxy could have rejected these clients.

        needs_tokens = not connect_proxy and not self._allows_anonymous
        auth["jwt"] = convert_issuers(self._file, access, needs_tokens)
        return auth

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
            "origins": self._convert_origins(),
            "same_origin": False,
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

    def _convert_origins(self) -> list[str]:
        key = "client.allowed_origins"
        origins = [origin for pattern in self._file.take_list(key) for origin in _expand_braces(pattern)]
        for origin in origins:
            if "?" in origin or "[" in origin:
                self._file.note_unsupported(key, f"relay's only wildcard is *; list the origins that {origin} matches")
        return origins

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
            self._file.note_unsupported(
                f"{tls}.enabled", "the listeners are closed (see `deny`) until you give them `tls` with files"
            )
            return CLOSED
        clients = {"client_ca": client_ca, "client_required": True} if client_ca else {}
        return {"tls": {"certificate": certificate, "key": key, **clients}}


def _expand_braces(pattern: str) -> list[str]:
    """Return one pattern for each of the alternatives in a glob such as ``https://{a,b}.example``."""
    group = re.search(r"\{([^{}]*)\}", pattern)
    if group is None:
        return [pattern]
    expanded = []
    for alternative in group[1].split(","):
        expanded += _expand_braces(pattern[: group.start()] + alternative + pattern[group.end() :])
    return expanded
