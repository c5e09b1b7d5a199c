"""Converts ``mosquitto.conf``, with its included, password and ACL files, to a relay configuration.

The defaults are those of Mosquitto 2. The result must never admit more clients than the original did. A directive that
cannot be converted might restrict access, so the listeners that it applies to deny all clients. The exceptions are
directives that are known to be harmless, such as those for logging.

Such a listener loses its anonymous access and the users that only it had, and is left out if it is on a Unix socket.

Anonymous clients may give a user name only if their listener had neither a ``password_file`` nor an ``acl_file``, and
are not admitted with ``use_username_as_clientid``. Without ``max_packet_size``, ``limits.frame_bytes_max`` is raised if
a payload of ``message_size_limit`` needs it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import Final

import attrs

from relay.config.imports.defaults import (
    NO_CONNECTION_LIMITS,
    UNLIMITED,
    align_size_limits,
    differing_defaults,
)
from relay.config.imports.mosquitto_acl import UNRESTRICTED, Acl, Permissions, intersect_permissions
from relay.config.imports.source_file import CLOSED, WEBSOCKET_ONLY, AccessNote, Json, listen_address
from relay.config.limits import Limits
from relay.config.loader.parsers import FILE_BYTES_MAX, read_text
from relay.config.types import SECONDS_MAX
from relay.core.auth.grant import check_user
from relay.core.auth.passwords import parse
from relay.errors import BadName, ConfigError

U16: Final = 65_535
FRAME_BYTES_MIN: Final = 1024
HEADER_BYTES: Final = 16_384
"""The room that a packet needs beside its payload, for the topic and the properties."""
_ORIGINAL_DEFAULTS: Final = {
    **NO_CONNECTION_LIMITS,
    "limits.subscriptions_max": UNLIMITED,
    "limits.frame_bytes_max": "256 MiB in version 2.0",
    "mqtt.session_s_max": UNLIMITED,
}
PERIODS_S: Final = {"h": 3600, "d": 86_400, "w": 604_800, "m": 2_592_000, "y": 31_536_000}

_LISTENER_DIRECTIVES: Final = re.compile(
    r"bind_interface|protocol|socket_domain|mount_point|max_connections|max_qos|max_topic_alias"
    r"|http_dir|use_\w+_as_\w+|ca(file|path)|certfile|keyfile|crlfile|require_certificate|psk_hint|listener_\w+"
    r"|plugin_use|enable_proxy_protocol|tls_version|ciphers(_[\w.]+)?"
)
_SECURITY_DIRECTIVES: Final = re.compile(
    r"allow_(anonymous|zero_length_clientid)|password_file|acl_file|psk_file|(auth_)?plugin|(auth|plugin)_opt_.+"
)
"""Matches the security directives. They apply to all listeners unless ``per_listener_settings`` is enabled."""
_BRIDGE_DIRECTIVES: Final = re.compile(
    r"address(es)?|topic|(bridge|local|remote)_\w+|cleansession|clientid|username|password|notification\w+"
    r"|keepalive_interval|(idle|restart)_timeout|round_robin|start_type|threshold|try_private"
)
_UNRELATED_TO_ACCESS: Final = re.compile(
    r"(log|autosave|persistence|memory|queue|sys|auto_id|max_queued|tls_engine)(_[\w.]+)?|user|pid_file"
    r"|connection_messages|set_tcp_nodelay|allow_duplicate_messages|upgrade_outgoing_qos|max_inflight_bytes"
    r"|check_retain_source|websockets_(log_level|headers_size)|dhparamfile|http_dir|(store_clean|retry)_interval"
    r"|(auth|plugin)_opt_.+|auth_plugin_deny_special_chars|retain_expiry_interval|packet_buffer_size"
)
"""Matches the directives that do not affect access: those for logging, storage and the server's own buffers."""
_NO_RESTRICTION: Final = re.compile(
    r"(use_\w+_as_\w+|require_certificate) (false|0)|(retain_available|allow_zero_length_clientid) (true|1)"
    r"|max_qos 2|tls_version tlsv1(\.[12])?|max_connections (-1|0)|(max_packet_size|message_size_limit) 0"
    r"|tls_keyform pem|global_max_(clients|connections) -1"
)
"""Matches the directives, with their values, that can safely be ignored.

With these values, a directive either restricts nothing, or restricts only what relay does not allow anyway.
"""


@attrs.frozen
class _Directive:
    location: str
    value: str

    # Mosquitto reads only the start of these values, so a comment may follow them.

    def flag(self) -> bool:
        match = re.match(r"(true|false|1|0)(\s|$)", self.value)
        if match is None:
            raise ConfigError(f"{self.location}: expected true or false")
        return match[1] in ("true", "1")

    def number(self) -> int:
        match = re.match(r"[-+]?[0-9]{1,18}(?![0-9])", self.value)
        if match is None:
            raise ConfigError(f"{self.location}: expected a number")
        return int(match[0])


_Directives = dict[str, _Directive]


@attrs.frozen
class _Access:
    """Who may use one listener. ``passwords`` is None if it has no password file."""

    passwords: dict[str, str] | None
    acl: Acl | None
    id_is_user: bool

    def permissions(self, user: str | None) -> Permissions:
        return UNRESTRICTED if self.acl is None else self.acl.permissions(user, self.id_is_user)


def convert(path: str) -> tuple[Json, list[str]]:
    """Return the relay configuration and notes on what was not converted. Raises ``ConfigError``."""
    importer = _Importer(os.path.dirname(path))
    settings = importer.convert(path)
    align_size_limits(settings)
    importer.notes += differing_defaults("Mosquitto", _ORIGINAL_DEFAULTS, settings)
    return settings, list(dict.fromkeys(importer.notes))


class _Importer:
    def __init__(self, directory: str) -> None:
        self.notes: list[str] = []
        self._directory = directory
        self._access: list[_Access] = []
        self._limits: dict[str, int] = {}

    def convert(self, path: str) -> Json:
        shared, sections = self._read_sections(path)
        self._convert_limit(shared, "max_packet_size", "frame_bytes_max", FRAME_BYTES_MIN)
        payload_bytes_max = self._convert_payload_limit(shared)

        listeners: list[Json] = []
        for section in sections:
            listener = self._convert_listener(shared | section)
            if payload_bytes_max is not None:
                listener.setdefault("mqtt", {})["payload_bytes_max"] = payload_bytes_max
            if listener["address"].startswith("unix:") and "deny" in listener:
                continue  # a list of networks cannot close a Unix socket
            if any(other["name"] == listener["name"] for other in listeners):
                listener["name"] += f"-{len(listeners) + 1}"
            listeners.append(listener)
        if not listeners:
            raise ConfigError("\n".join(self.notes))

        if any(":interface=" not in listener["address"] for listener in listeners):
            self.notes.append("listener: without an address, relay listens only on IPv4; add a listener for IPv6")
        self.notes.append("persistence: relay always stores sessions and retained messages; see `stored_sessions`")

        auth = {"anonymous": {"enabled": False}, "static": list(self._users())}
        return {"listeners": listeners, "channels": [], "limits": self._limits, "auth": auth}

    def _convert_limit(self, pending: _Directives, name: str, setting: str, lowest: int = 1) -> None:
        """Convert the directive ``name`` to the node-wide limit ``setting``, unless its value is below ``lowest``.

        If several listeners set the directive, the smallest value is used.
        """
        if name in pending and pending[name].number() >= lowest:
            value = pending.pop(name).number()
            self._limits[setting] = min(value, self._limits.get(setting, value))

    def _convert_payload_limit(self, pending: _Directives) -> int | None:
        """Return ``mqtt.payload_bytes_max``, and make room for such a payload unless ``max_packet_size`` is set.

        Return None without ``message_size_limit``. Only that makes Mosquitto acknowledge a message and drop it.
        """
        if "message_size_limit" not in pending or pending["message_size_limit"].number() <= 0:
            return None
        bytes_max = pending.pop("message_size_limit").number()
        if bytes_max + HEADER_BYTES > Limits().frame_bytes_max:
            self._limits.setdefault("frame_bytes_max", bytes_max + HEADER_BYTES)
        return bytes_max

    def _read_sections(self, path: str) -> tuple[_Directives, list[_Directives]]:
        """Return the directives that apply to all listeners, and those of each listener."""
        shared: _Directives = {}
        default: _Directives = {}
        sections = [default]
        per_listener = False
        current: dict[str, _Directives] = {}  # each file starts at the default listener
        for file, name, directive in self._read_directives(path):
            if name == "listener":
                current[file] = {name: directive}
                sections.append(current[file])
            elif name in ("port", "bind_address"):
                default[name] = directive
            elif name == "per_listener_settings":
                per_listener = directive.flag()
            elif name == "connection":
                self.notes.append(
                    f"{directive.location}: the bridge is not converted; see docs/integrations/brokers.md"
                )
            elif _LISTENER_DIRECTIVES.fullmatch(name) or (per_listener and _SECURITY_DIRECTIVES.fullmatch(name)):
                current.get(file, default)[name] = directive
            elif not _BRIDGE_DIRECTIVES.fullmatch(name):
                shared[name] = directive

        if "port" in default or "bind_address" in default:
            port = default.pop("port", None)
            host = default.pop("bind_address", None)
            default["listener"] = _Directive(path, f"{port.number() if port else 1883} {host.value if host else ''}")
        elif len(sections) == 1:
            default["listener"] = _Directive(path, "1883 127.0.0.1")
            if not any(_SECURITY_DIRECTIVES.fullmatch(name) for name in (*shared, *default)):
                shared["allow_anonymous"] = _Directive(path, "true")
        else:
            # Versions of Mosquitto differ on which listener these belong to, so a restriction must not get lost.
            for name, directive in sections.pop(0).items():
                shared[f"{name} without a listener in its file"] = directive
        return shared, sections

    def _read_directives(self, path: str, included: bool = False) -> Iterator[tuple[str, str, _Directive]]:
        """Yield the file, name and value of each directive, in the order in which Mosquitto reads them."""
        for location, line in _read_lines(path):
            name, *value = line.split(None, 1)
            directive = _Directive(location, "".join(value))
            if name != "include_dir":
                yield path, name, directive
            elif not included:  # Mosquitto ignores it in included files
                directory = self._locate(directive)
                try:
                    files = sorted(os.listdir(directory), key=lambda filename: (filename.lower(), filename))
                except OSError as error:
                    raise ConfigError(f"{location}: {directory}: {error.strerror}") from None
                for filename in files:
                    if filename.endswith(".conf"):
                        yield from self._read_directives(os.path.join(directory, filename), included=True)

    def _locate(self, directive: _Directive) -> str:
        """Find a file in the working directory, as Mosquitto does, or else next to the configuration."""
        for candidate in (directive.value, os.path.join(self._directory, directive.value)):
            if directive.value and os.path.exists(candidate):
                return candidate
        raise ConfigError(f"{directive.location}: {directive.value} does not exist; copy it here, or correct the path")

    def _convert_listener(self, pending: _Directives) -> Json:
        """Convert one listener. ``pending`` holds its directives, and those that are converted are removed from it."""
        directive = pending.pop("listener")
        number, _, host = directive.value.replace("\t", " ").partition(" ")
        port = _Directive(directive.location, number).number()
        host = host.strip().partition(" ")[0]
        if host.startswith("#"):
            host = ""
        if _pop_if_equal(pending, "socket_domain", "ipv6"):
            host = host or "::"
        address = f"unix:{host}" if port == 0 and host else listen_address(host, port, self.notes)
        listener: Json = {"name": f"mqtt-{port}", "address": address, "protocols": ["mqtt"]}
        if _pop_if_equal(pending, "protocol", "websockets"):
            listener |= {"protocols": ["mqtt", "websocket"], "websocket": WEBSOCKET_ONLY}
        _pop_if_equal(pending, "protocol", "mqtt")
        _pop_if_equal(pending, "socket_domain", "ipv4")
        listener |= _convert_tls(pending) | _convert_mqtt(pending)
        self._convert_limit(pending, "max_connections", "connections_max")

        allows_anonymous = _pop_flag(pending, "allow_anonymous")
        id_is_user = _pop_flag(pending, "use_username_as_clientid")
        passwords = self._read_passwords(pending.pop("password_file")) if "password_file" in pending else None
        acl = Acl(_read_lines(self._locate(pending.pop("acl_file"))), self.notes) if "acl_file" in pending else None

        unsupported = self._report_unconverted(pending)
        if passwords is None and not allows_anonymous:
            unsupported.append("it has neither password_file nor allow_anonymous")
        if unsupported:
            self.notes.append(
                AccessNote(f"listener {port} is closed to all clients (see its `deny`): {'; '.join(unsupported)}")
            )
            return listener | CLOSED

        access = _Access(passwords, acl, id_is_user)
        self._access.append(access)
        if allows_anonymous and passwords is None and acl is not None and (id_is_user or acl.depends_on_users()):
            self.notes.append(
                AccessNote(f"listener {port}: the ACL's users have no passwords, so they cannot log in here")
            )
        if allows_anonymous and not id_is_user:  # with use_username_as_clientid, Mosquitto requires a user name
            names = passwords is None and acl is None
            listener["anonymous"] = {
                "access": "public",
                "names": names,
                "permissions": intersect_permissions([access.permissions(None)]),
            }
        return listener

    def _report_unconverted(self, pending: _Directives) -> list[str]:
        """Report the unconverted directives in ``pending``.

        Add a note for each directive that does not affect access. Return a message for each directive that may restrict
        access.
        """
        unsupported = []
        for name, directive in pending.items():
            if name == "persistence":
                continue  # It has a note of its own.
            if _UNRELATED_TO_ACCESS.fullmatch(name.split()[0]):
                self.notes.append(f"{directive.location}: {name} is not converted")
            elif not _NO_RESTRICTION.fullmatch(f"{name.split()[0]} {directive.value.partition(' ')[0]}"):
                unsupported.append(f"{name} ({directive.location}) cannot be converted and may restrict access")
        return unsupported

    def _read_passwords(self, directive: _Directive) -> dict[str, str]:
        hashes: dict[str, str] = {}
        seen: set[str] = set()
        for location, line in _read_lines(self._locate(directive)):
            user, _, stored = (part.strip() for part in line.partition(":"))
            if user in seen:
                hashes.pop(user, None)
                self.notes.append(
                    AccessNote(f"{location}: this user is listed twice and is left out; keep only the current entry")
                )
                continue
            seen.add(user)
            try:
                check_user(user)
                hashes[user] = parse(stored).line()
            except ValueError, BadName:
                self.notes.append(
                    AccessNote(f"{location}: not a valid user with a $6$ or $7$ hash; use `relay config password`")
                )
        return hashes

    def _users(self) -> Iterator[Json]:
        """Yield the settings of each user.

        In relay, a user can log in on every listener. Each user therefore gets only the permissions that all of
        Mosquitto's listeners give that user.
        """
        files = [access.passwords for access in self._access if access.passwords is not None]
        hashes = {user: stored for file in files for user, stored in file.items()}
        for user, stored in hashes.items():
            if any(file.get(user) != stored for file in files):
                self.notes.append(
                    AccessNote(f"user {user} is left out, because the listeners' password files differ for it")
                )
                continue
            per_listener = [access.permissions(user) for access in self._access]
            if any(permissions != per_listener[0] for permissions in per_listener):
                self.notes.append(
                    AccessNote("per_listener_settings: users get only the permissions that all listeners give them")
                )
            yield {"name": user, "password_scrypt": stored, "permissions": intersect_permissions(per_listener)}


def _read_lines(path: str) -> list[tuple[str, str]]:
    """Return the location and text of each line, skipping empty lines and comments."""
    text = read_text(path, FILE_BYTES_MAX, path, _errors="replace")  # Comments may be in any encoding.
    lines = enumerate((line.strip() for line in text.split("\n")), 1)
    located = [(f"{path}:{number}", line) for number, line in lines if line and not line.startswith("#")]
    for location, line in located:
        if "\N{REPLACEMENT CHARACTER}" in line:
            raise ConfigError(f"{location}: not UTF-8; save the file as UTF-8")
    return located


def _pop_flag(pending: _Directives, name: str) -> bool:
    return name in pending and pending.pop(name).flag()


def _pop_if_equal(pending: _Directives, name: str, value: str) -> bool:
    """If the directive ``name`` is set to ``value``, remove it from ``pending`` and return True.

    Otherwise return False.
    """
    if name not in pending or pending[name].value.split()[:1] != [value]:
        return False
    del pending[name]
    return True


def _convert_tls(pending: _Directives) -> Json:
    if "certfile" not in pending or "keyfile" not in pending:
        return {}
    tls: Json = {"certificate": pending.pop("certfile").value, "key": pending.pop("keyfile").value}
    if "require_certificate" not in pending or not pending["require_certificate"].flag():
        for name in ("cafile", "capath", "require_certificate"):
            pending.pop(name, None)
    elif "cafile" in pending:
        tls |= {"client_ca": pending.pop("cafile").value, "client_required": pending.pop("require_certificate").flag()}
    return {"tls": tls}


def _convert_mqtt(pending: _Directives) -> Json:
    settings: Json = {}
    if "max_inflight_messages" in pending:
        settings["in_flight_max"] = min(pending.pop("max_inflight_messages").number() or U16, U16)
    for name, setting in (("max_keepalive", "keep_alive_s_max"), ("max_topic_alias", "topic_aliases_max")):
        if name in pending:
            settings[setting] = pending.pop(name).number()
    directive = pending.pop("persistent_client_expiration", None)
    if directive is not None:
        period = re.match(r"([0-9]{1,9})([hdwmy])(\s|$)", directive.value)
        if period is None:
            raise ConfigError(f"{directive.location}: expected a period such as 14d")
        settings["session_s_max"] = min(int(period[1]) * PERIODS_S[period[2]], SECONDS_MAX)
    return {"mqtt": settings} if settings else {}
