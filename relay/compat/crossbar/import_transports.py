"""Converts Crossbar's transports to listeners that serve nothing but what the original served.

A WebSocket's ``max_message_size`` becomes ``websocket.message_bytes_max``, and ``limits.frame_bytes_max`` is raised to
the largest of all transports' sizes. A static path that serves a Python package is left out.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from relay.compat.crossbar.import_logins import Logins
from relay.compat.crossbar.import_roles import Realms
from relay.compat.crossbar.import_source import Section, resolve_path
from relay.config.imports.source_file import CLOSED, Json, listen_address
from relay.config.listener import FILE_ORIGINS
from relay.http.origin import DEFAULT_PORTS

NO_PAGES: Final[Json] = {"page": False, "api": False, "events": False, "metrics": "off"}
CONVENTIONS: Final = "crossbar-exact"
WAMP_CONVENTIONS: Final[Json] = {"conventions": CONVENTIONS, "timeout_unit": "s"}
COOKIE_LIFETIME_S: Final = 604_800
BODY_BYTES_DEFAULT: Final = 1_048_576
_PAGES_WITHOUT_ACCESS: Final = ("nodeinfo", "json", "redirect", "archive", "schemadoc")
"""The kinds of path that reach no realm, so that leaving them out changes nobody's access to one."""
_TUNING: Final = (
    "enable_webstatus",
    "show_server_version",
    "max_frame_size",
    "auto_fragment_size",
    "fail_by_drop",
    "echo_close_codereason",
    "open_handshake_timeout",
    "close_handshake_timeout",
    "tcp_nodelay",
    "auto_ping_interval",
    "auto_ping_timeout",
    "auto_ping_size",
    "auto_ping_restart_on_any_traffic",
    "enable_hybi10",
    "enable_rfc6455",
    "enable_hixie76",
    "enable_flash_policy",
    "flash_policy",
    "validate_utf8",
    "mask_server_frames",
    "apply_mask",
    "require_masked_client_frames",
    "require_websocket_subprotocol",
    "external_port",
)


class TransportImporter:
    """Converts one transport.

    Args:
        name: The name of the resulting listener.
        directory: The directory to which the file's paths are relative.

    Attributes:
        message_bytes_max: The largest ``max_message_size`` in the transport, or 0.
    """

    def __init__(self, name: str, directory: Path, realms: Realms, logins: Logins) -> None:
        self.message_bytes_max = 0
        self._directory = directory
        self._realms = realms
        self._logins = logins
        self._name = name
        self._listener: Json = {"name": name}
        self._http: Json = dict(NO_PAGES)
        self._bridges: list[Json] = []
        self._auth: Section | None = None
        self._cookie: Json | None = None
        self._has_http = False
        self._has_rawsocket = False
        self._is_closed = False

    def convert(self, transport: Section) -> Json | None:
        """Return the listener, or None if the transport has no equivalent."""
        kind = transport.require("type")
        if kind not in ("websocket", "rawsocket", "web", "universal"):
            transport.refuse(f"a transport of the type {kind!r} is not converted")
            return None
        if not self._convert_endpoint(transport.section("endpoint")):
            return None

        if kind == "websocket":
            self._add_websocket(transport, "/")
        elif kind == "rawsocket":
            self._add_rawsocket(transport)
        elif kind == "web":
            self._add_site(transport)
        else:
            self._add_universal(transport)
        return self._build_listener(transport)

    def _build_listener(self, transport: Section) -> Json | None:
        listener = self._listener
        has_websocket = "websocket" in listener
        if not (self._has_http or has_websocket or self._has_rawsocket):
            return None
        if self._is_closed and listener["address"].startswith("unix:"):
            return None  # Its clients have no address, so ``deny`` could not close it.

        enabled = {"http": self._has_http, "websocket": has_websocket, "wamp": bool(self._auth or self._bridges)}
        listener["protocols"] = [protocol for protocol, is_enabled in enabled.items() if is_enabled]
        listener["anonymous"] = {"access": "off"}
        if self._auth is not None:
            listener |= self._logins.convert(self._auth, self._name)
            listener["wamp"] |= WAMP_CONVENTIONS
            if self._cookie is not None:
                listener["wamp"]["cookie"] = self._cookie
        if has_websocket:
            listener["websocket"]["required"] = not self._has_rawsocket
        if self._has_http:
            listener["http"] = self._http
        if self._bridges:
            listener.setdefault("wamp", {"methods": ["anonymous"], "conventions": CONVENTIONS})["http_bridges"] = (
                self._bridges
            )
        if self._is_closed:
            transport.note("the listener admits nobody until you remove its `deny`")
            listener |= CLOSED
        return listener

    def _finish(self, section: Section, *harmless: str) -> None:
        """Close the listener if the section has a setting that may restrict access and was not converted."""
        if not section.finish(*harmless):
            self._is_closed = True

    def _convert_endpoint(self, endpoint: Section) -> bool:
        kind = endpoint.require("type")
        if kind == "unix":
            path = resolve_path(self._directory, endpoint.expanded("path"))
            self._listener["address"] = "unix:" + re.sub(r"([\\:=])", r"\\\1", path)
            self._finish(endpoint, "backlog")
            return True
        if kind != "tcp":
            endpoint.refuse(f"an endpoint of the type {kind!r} is not converted")
            return False

        every_interface = "::" if endpoint.take("version", 4) == 6 else "0.0.0.0"
        host = endpoint.take("interface", "") or every_interface
        self._listener["address"] = listen_address(host, endpoint.port("port"), endpoint.notes)
        if "tls" in endpoint:
            self._convert_tls(endpoint.section("tls"))
        self._finish(endpoint, "backlog", "shared", "user_timeout")
        return True

    def _convert_tls(self, tls: Section) -> None:
        settings: Json = {name: resolve_path(self._directory, tls.require(name)) for name in ("certificate", "key")}
        if tls.take("chain_certificates", [], list[str]):
            tls.note("append these to the file in tls.certificate", "chain_certificates")
        authorities: list[str] = tls.take("ca_certificates", [], list[str])
        if authorities:
            settings |= {"client_ca": resolve_path(self._directory, authorities[0]), "client_required": True}
        if len(authorities) > 1:
            tls.refuse("only the first is trusted; append the others to the file in tls.client_ca", "ca_certificates")
        self._listener["tls"] = settings
        self._finish(tls, "dhparam", "ciphers")

    def _use_auth(self, service: Section) -> bool:
        """Take the listener's logins from a service. Return False if an earlier service has different ones."""
        auth = service.section("auth")
        if self._auth is not None and self._auth.original != auth.original:
            service.refuse("its logins differ from others on this port; give it a port of its own")
            return False
        self._auth = auth
        return True

    def _add_rawsocket(self, service: Section) -> None:
        service.take("type", "")
        if self._use_auth(service):
            self._has_rawsocket = True
            options = service.section("options")
            self._take_size_limit(options)
            self._finish(options)
            self._finish(service, "serializers", "debug", "max_message_size")

    def _take_size_limit(self, options: Section) -> int:
        size: int = options.take("max_message_size", 0)
        self.message_bytes_max = max(self.message_bytes_max, size)
        return size

    def _add_websocket(self, service: Section, path: str) -> None:
        service.take("type", "")
        if "websocket" in self._listener:
            service.refuse("a listener has only one WebSocket path; give this one a port of its own")
            return
        if not self._use_auth(service):
            return

        service.take("url", "")  # It only tells Crossbar how clients address it.
        options = service.section("options")
        websocket: Json = {"path": path, "native": False, **_convert_origins(options)}
        if options.take("compression", {}):
            websocket["compression"] = True
        message_bytes_max = self._take_size_limit(options)
        if message_bytes_max:
            websocket["message_bytes_max"] = message_bytes_max
        self._listener["websocket"] = websocket
        self._finish(options, *_TUNING)
        if "cookie" in service and "cookie" in service.original.get("auth", {}):
            self._cookie = _convert_cookie(service.section("cookie"))
        self._finish(service, "serializers", "debug", "debug_traffic", "cookie")

    def _add_universal(self, transport: Section) -> None:
        if "web" in transport:
            self._add_site(transport.section("web"))
        for name, service in transport.section("websocket").children().items():
            self._add_websocket(service, f"/{name.strip('/')}")
        if "rawsocket" in transport:
            self._add_rawsocket(transport.section("rawsocket"))
        if transport.take("mqtt", {}):
            transport.refuse("MQTT is not converted; add a listener for it by hand", "mqtt")
        self._finish(transport)

    def _add_site(self, site: Section) -> None:
        self._has_http = True
        self._add_paths(site.section("paths"), "")
        self._finish(
            site.section("options"), "access_log", "display_tracebacks", "hsts", "hsts_max_age", "client_timeout"
        )
        self._finish(site)

    def _add_paths(self, paths: Section, parent: str) -> None:
        for name, service in paths.children().items():
            path = f"{parent}/{name}".rstrip("/") or "/"
            kind = service.require("type")
            if kind == "websocket":
                self._add_websocket(service, path)
            elif kind == "static":
                self._add_directory(service, path)
            elif kind in ("publisher", "caller"):
                self._add_bridge(service, path, kind)
            elif kind == "path":
                self._add_paths(service.section("paths"), path.rstrip("/"))
                service.finish()
            elif kind == "longpoll":
                service.note("relay has no WAMP long-polling, so clients must use the WebSocket")
            elif kind in _PAGES_WITHOUT_ACCESS:
                service.note(f"a path of the type {kind!r} is not served; put its content into a directory")
            else:
                service.refuse(f"relay has no path of the type {kind!r}")

    def _add_directory(self, service: Section, path: str) -> None:
        if "directory" not in service:
            service.note("files of a Python package are not served; name their directory in http.directories")
            return
        directory = resolve_path(self._directory, service.require("directory"))
        if not service.finish("options"):
            return
        if not Path(directory).is_dir():
            service.note(f"left out, because there is no directory {directory}")
            return

        if self._directory.is_relative_to(directory):
            service.note(f"anybody can read the files in {directory}, so keep your code and relay's files elsewhere")
        if path == "/":
            self._http["files"] = directory
        else:
            self._http.setdefault("directories", []).append({"path": path, "directory": directory})

    def _add_bridge(self, service: Section, path: str, kind: str) -> None:
        role = self._realms.find(service.require("realm"), service.take("role", "anonymous"))
        if role is None:
            service.note("left out, because its realm lacks its role")
            return
        role.is_assigned = True
        action = "publish" if kind == "publisher" else "call"
        permissions = {action: role.permissions().get(action, [])}
        bridge: Json = {"path": path, "kind": kind, "realm": role.realm, "authrole": role.name}
        bridge |= {"permissions": permissions, "origins": ["*"]}

        options = service.section("options")
        key = options.take("key", "")
        if "secret" in options:
            bridge |= {"key": key, "secret": options.secret("secret")}
            bridge["timestamp_age_s_max"] = options.take("timestamp_delta_limit", 300)
        bridge["body_bytes_max"] = options.take("post_body_limit", 0) or BODY_BYTES_DEFAULT
        networks: list[str] = options.take("require_ip", [], list[str])
        if networks:
            bridge["allow"] = networks
        if options.take("require_tls", False):
            bridge["tls_required"] = True
        if all([options.finish("debug", "timestamp_delta_limit"), service.finish()]):
            self._bridges.append(bridge)


def _convert_cookie(cookie: Section) -> Json | None:
    settings: Json = {"name": cookie.take("name", "cbtid"), "lifetime_s": cookie.take("max_age", COOKIE_LIFETIME_S)}
    if cookie.take("secure", False):
        settings["secure"] = True
    if "same_site" in cookie:
        settings["same_site"] = cookie.take("same_site", "").capitalize()
    cookie.take("http_strict", True)  # Scripts can never read relay's cookie.
    cookie.note("works for the node's own pages and the origins that websocket.origins names, until a restart")
    return settings if cookie.finish("store", "length") else None


def _convert_origins(options: Section) -> Json:
    """Convert ``allowed_origins``. Crossbar compares them with an origin that always has its port."""
    patterns = options.take("allowed_origins", ["*"], list[str])
    admits_files = options.take("allow_null_origin", True)
    if "*" in patterns:
        if admits_files:
            return {"origins": ["*"]}
        options.note("pages of other schemes than http and https need their own websocket.origins", "allow_null_origin")
        return {"origins": ["http://*", "https://*"]}

    origins = []
    for pattern in patterns:
        if not re.search(r"(:\d+|\*)$", pattern):
            options.note(f"{pattern} is left out, because without a port it matches no page", "allowed_origins")
            continue
        scheme, _, authority = pattern.partition("://")
        default_port = DEFAULT_PORTS.get(scheme)
        if default_port is not None and authority.endswith(default_port):
            origins.append(pattern.removesuffix(default_port))
            continue
        origins.append(pattern)
        if pattern.endswith(":*"):
            origins.append(pattern.removesuffix(":*"))
    if admits_files:
        origins += FILE_ORIGINS
    return {"origins": origins, "same_origin": False}
