"""Converts Centrifugo's proxies to the settings of auth webhooks and HTTP hooks."""

from __future__ import annotations

from typing import Final

from relay.compat.centrifuge.import_source import CentrifugoFile
from relay.config.imports.source_file import PLACEHOLDER, Json, secret_setting
from relay.util.header_filter import UNFORWARDABLE

V6_KEYS: Final = {
    "connect": "client.proxy.connect",
    "refresh": "client.proxy.refresh",
    "subscribe": "channel.proxy.subscribe",
    "publish": "channel.proxy.publish",
    "rpc": "rpc.proxy",
}
RESPONSE_BYTES_MAX: Final = 1_048_576
"""Centrifugo has no such limit, so this is more than relay's default."""


class ProxyImporter:
    """Looks up the proxies of a file.

    A lookup returns an endpoint's settings, None if no proxy is enabled, or an empty dictionary if relay cannot call
    the proxy. In that case, the caller must deny what the proxy would have decided.
    """

    def __init__(self, file: CentrifugoFile) -> None:
        self._file = file
        self._is_granular = not file.is_v6 and file.take("granular_proxy_mode", False)
        self._by_name: dict[str, Json | None] = {}
        for key in file.entries("proxies"):
            self._by_name[file.take(f"{key}.name", "")] = self._convert(f"{key}.", self._request_options(f"{key}."))

        self._by_kind: dict[str, Json | None] = {}
        if file.is_v6:
            for kind, key in V6_KEYS.items():
                self._by_kind[kind] = self._convert(f"{key}.", self._request_options(f"{key}."))
        else:
            shared_options = self._request_options("proxy_")
            for kind in V6_KEYS:
                self._by_kind[kind] = self._convert(f"proxy_{kind}_", shared_options)

    def for_connections(self, kind: str) -> Json | None:
        """Look up the ``connect`` or ``refresh`` proxy."""
        if self._is_granular:
            return self._named_in(f"{kind}_proxy_name")
        if not self._file.is_v6:
            return self._by_kind[kind]
        if not self._file.take(f"{V6_KEYS[kind]}.enabled", False):
            return None
        return self._by_kind[kind] or {}

    def for_namespace(self, key: str, kind: str) -> Json | None:
        """Look up a proxy of the channel or RPC namespace at ``key``."""
        file = self._file
        if file.is_v6:
            prefix = f"{key}.proxy" if kind == "rpc" else f"{key}.{kind}_proxy"
            name = file.take(f"{prefix}_name", "default")
            if not file.take(f"{prefix}_enabled", False):
                return None
            proxy = self._by_kind.get(kind) if name == "default" else self._by_name.get(name)
            return proxy or {}

        named = self._named_in(f"{key}.{kind}_proxy_name")
        if not file.take(f"{key}.proxy_{kind}", False) and named is None:
            return None
        proxy = named if self._is_granular else self._by_kind.get(kind)
        return proxy or {}

    def for_all_calls(self) -> Json | None:
        """Look up the proxy that receives every RPC. Only versions before 6 have one."""
        return None if self._file.is_v6 or self._is_granular else self._by_kind["rpc"]

    def _named_in(self, key: str) -> Json | None:
        name = self._file.take(key, "")
        if not name:
            return None
        return self._by_name.get(name) or {}

    def _convert(self, prefix: str, options: Json) -> Json | None:
        url = self._file.take(f"{prefix}endpoint", "")
        timeout_s = self._file.take_seconds(f"{prefix}timeout", "1s") or 1.0
        if not url:
            return None
        if not url.startswith(("http://", "https://")):
            self._file.note_unsupported(
                f"{prefix}endpoint", "gRPC proxies are unsupported, so these requests are denied"
            )
            return {}
        return {"url": url, "timeout_s": timeout_s, "response_bytes_max": RESPONSE_BYTES_MAX, **options}

    def _request_options(self, prefix: str) -> Json:
        file = self._file
        file.take(f"{prefix}include_connection_meta", False)  # relay always includes it
        uses_base64 = file.take(f"{prefix}binary_encoding", False)
        options: Json = {"format": "centrifugo-base64" if uses_base64 else "centrifugo"}

        for name in file.take_list(f"{prefix}http_headers"):
            if name.lower() in UNFORWARDABLE:
                file.note(f"{prefix}http_headers", f"{name} is not forwarded")
            else:
                options.setdefault("headers", []).append(name)

        for key in file.entries(f"{prefix}http.static_headers" if file.is_v6 else f"{prefix}static_http_headers"):
            # The headers are either a list of objects with ``key`` and ``value``, or a mapping.
            name = file.take(f"{key}.key", "").lower() or key.rpartition(".")[2]
            value = file.take(f"{key}.value", "") or file.take(key, "")
            if PLACEHOLDER.search(value) and not PLACEHOLDER.fullmatch(value):
                file.note_unsupported(key, "relay cannot expand a part of a value; put all of it in one variable")
                continue
            if name not in UNFORWARDABLE:
                header = {"name": name, "value": secret_setting(value, file.settings.notes)}
                options.setdefault("static_headers", []).append(header)
        return options
