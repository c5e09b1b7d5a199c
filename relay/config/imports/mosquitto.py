"""Converts ``mosquitto.conf``, with its included, password and ACL files, to a relay configuration.

The defaults are those of Mosquitto 2. The result must never admit more clients than the original did. A directive that
cannot be converted might restrict access, so the listeners that it applies to deny all clients. The exceptions are
directives that are known to be harmless, such as those for logging.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import Final

import attrs

from relay.config.imports.mosquitto_acl import UNRESTRICTED, Acl, Permissions, common
from relay.config.imports.source_file import CLOSED, Json, listen_address
from relay.config.loader.parsers import FILE_BYTES_MAX, read_text
from relay.config.types import SECONDS_MAX
from relay.core.auth.grant import check_user
from relay.core.auth.passwords import parse
from relay.errors import BadName, ConfigError

U16: Final = 65_535
FRAME_BYTES_MIN: Final = 1024
PERIODS_S: Final = {"h": 3600, "d": 86_400, "w": 604_800, "m": 2_592_000, "y": 31_536_000}

_OF_LISTENER: Final = re.compile(
    r"bind_interface|protocol|socket_domain|mount_point|max_connections|max_qos|max_topic_alias"
    r"|http_dir|use_\w+_as_\w+|ca(file|path)|certfile|keyfile|crlfile|require_certificate|psk_hint|listener_\w+"
    r"|plugin_use|enable_proxy_protocol|tls_version|ciphers(_[\w.]+)?"
)
_OF_SECURITY: Final = re.compile(
    r"allow_(anonymous|zero_length_clientid)|password_file|acl_file|psk_file|(auth_)?plugin|(auth|plugin)_opt_.+"
)
"""Matches the security directives. They apply to all listeners unless ``per_listener_settings`` is enabled."""
_OF_BRIDGE: Final = re.compile(
    r"address(es)?|topic|(bridge|local|remote)_\w+|cleansession|clientid|username|password|notification\w+"
    r"|keepalive_interval|(idle|restart)_timeout|round_robin|start_type|threshold|try_private"
)
_UNRELATED_TO_ACCESS: Final = re.compile(
    r"(log|autosave|persistence|memory|queue|sys|auto_id|max_queued|tls_engine)(_[\w.]+)?|user|pid_file"
    r"|connection_messages|set_tcp_nodelay|allow_duplicate_messages|upgrade_outgoing_qos|max_inflight_bytes"
    r"|check_retain_source|websockets_(log_level|headers_size)|dhparamfile|http_dir|(store_clean|retry)_interval"
    r"|(auth|plugin)_opt_.+"
)
"""Matches the directives that do not affect access: those for logging, storage and the server's own buffers."""
_NO_RESTRICTION: Final = re.compile(
    r"(use_\w+_as_\w+|require_certificate) (false|0)|(retain_available|allow_zero_length_clientid) (true|1)"
    r"|max_qos 2|tls_version tlsv1(\.[12])?|max_connections (-1|0)|(max_packet_size|message_size_limit) 0"
)
"""Matches the directives, with their values, that can safely be ignored.

With these values, a directive either restricts nothing, or restricts only what relay does not allow anyway.
"""


@attrs.frozen
class _Directive:
    place: str
    value: str

    def flag(self) -> bool:
        if self.value not in ("true", "false", "1", "0"):
            raise ConfigError(f"{self.place}: expected true or false")
        return self.value in ("true", "1")

    def number(self) -> int:
        if not re.fullmatch("[0-9]{1,18}", self.value):
            raise ConfigError(f"{self.place}: expected a number")
        return int(self.value)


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
    return importer.convert(path), list(dict.fromkeys(importer.notes))


class _Importer:
    def __init__(self, directory: str) -> None:
        self.notes: list[str] = []
        self._directory = directory
        self._access: list[_Access] = []
        self._limits: dict[str, int] = {}

    def convert(self, path: str) -> Json:
        shared, sections = self._sections(path)
        for name in ("max_packet_size", "message_size_limit"):
            self._limit(shared, name, "frame_bytes_max", FRAME_BYTES_MIN)
        listeners: list[Json] = []
        for section in sections:
            listener = self._listener(shared | section)
            if listener["address"].startswith("unix:") and "deny" in listener:
                continue  # a list of networks cannot close a Unix socket
            if any(each["name"] == listener["name"] for each in listeners):
                listener["name"] += f"-{len(listeners) + 1}"
            listeners.append(listener)
        if not listeners:
            raise ConfigError("\n".join(self.notes))
        auth = {"anonymous": {"enabled": False}, "local_sys_topics": False, "static": list(self._users())}
        return {"listeners": listeners, "channels": [], "limits": self._limits, "auth": auth}

    def _limit(self, left: _Directives, name: str, setting: str, lowest: int = 1) -> None:
        """Convert the directive ``name`` to the node-wide limit ``setting``, unless its value is below ``lowest``.

        If several listeners set the directive, the smallest value is used.
        """
        if name in left and left[name].value != "-1" and left[name].number() >= lowest:
            value = left.pop(name).number()
            self._limits[setting] = min(value, self._limits.get(setting, value))

    def _sections(self, path: str) -> tuple[_Directives, list[_Directives]]:
        """Return the directives that apply to all listeners, and those of each listener."""
        shared: _Directives = {}
        default: _Directives = {}
        sections = [default]
        per_listener = False
        current: dict[str, _Directives] = {}  # each file starts at the default listener
        for file, name, directive in self._directives(path):
            if name == "listener":
                current[file] = {name: directive}
                sections.append(current[file])
            elif name in ("port", "bind_address"):
                default[name] = directive
            elif name == "per_listener_settings":
                per_listener = directive.flag()
            elif name == "connection":
                self.notes.append(f"{directive.place}: the bridge is not converted; see docs/integrations/brokers.md")
            elif _OF_LISTENER.fullmatch(name) or (per_listener and _OF_SECURITY.fullmatch(name)):
                current.get(file, default)[name] = directive
            elif not _OF_BRIDGE.fullmatch(name):
                shared[name] = directive
        if "port" in default or "bind_address" in default:
            port, host = default.pop("port", None), default.pop("bind_address", None)
            default["listener"] = _Directive(path, f"{port.value if port else 1883} {host.value if host else ''}")
        elif len(sections) == 1:
            default["listener"] = _Directive(path, "1883 127.0.0.1")
            if not any(_OF_SECURITY.fullmatch(name) for name in (*shared, *default)):
                shared["allow_anonymous"] = _Directive(path, "true")
        else:
            # Versions of Mosquitto differ on which listener these belong to, so a restriction must not get lost.
            for name, each in sections.pop(0).items():
                shared[f"{name} without a listener in its file"] = each
        return shared, sections

    def _directives(self, path: str, included: bool = False) -> Iterator[tuple[str, str, _Directive]]:
        """Yield the file, name and value of each directive, in the order in which Mosquitto reads them."""
        for location, line in _lines(path):
            name, *value = line.split(None, 1)
            directive = _Directive(location, "".join(value))
            if name != "include_dir":
                yield path, name, directive
            elif not included:  # Mosquitto ignores it in included files
                directory = self._locate(directive)
                try:
                    files = sorted(os.listdir(directory), key=lambda each: (each.lower(), each))
                except OSError as error:
                    raise ConfigError(f"{location}: {directory}: {error.strerror}") from None
                for each in files:
                    if each.endswith(".conf"):
                        yield from self._directives(os.path.join(directory, each), True)

    def _locate(self, directive: _Directive) -> str:
        """Find a file in the working directory, as Mosquitto does, or else next to the configuration."""
        for each in (directive.value, os.path.join(self._directory, directive.value)):
            if directive.value and os.path.exists(each):
                return each
        raise ConfigError(f"{directive.place}: {directive.value} does not exist; copy it here, or correct the path")

    def _listener(self, left: _Directives) -> Json:
        """Convert one listener. ``left`` holds its directives, and those that are converted are removed from it."""
        directive = left.pop("listener")
        number, _, host = directive.value.replace("\t", " ").partition(" ")
        port, host = _Directive(directive.place, number).number(), host.strip()
        address = f"unix:{host}" if port == 0 and host else listen_address(host, port, self.notes)
        found: Json = {"name": f"mqtt-{port}", "address": address, "protocols": ["mqtt"]}
        if _pop_if_equal(left, "protocol", "websockets"):
            found |= {"protocols": ["mqtt", "websocket"], "websocket": {"origins": ["*"], "native": False}}
        _pop_if_equal(left, "protocol", "mqtt")
        _pop_if_equal(left, "socket_domain", "ipv4")
        found |= _tls(left) | _mqtt(left)
        self._limit(left, "max_connections", "connections_max")
        anonymous, id_is_user = _flag(left, "allow_anonymous"), _flag(left, "use_username_as_clientid")
        passwords = self._passwords(left.pop("password_file")) if "password_file" in left else None
        acl = Acl(_lines(self._locate(left.pop("acl_file"))), self.notes) if "acl_file" in left else None
        unsupported = self._report(left)
        if passwords is None and not anonymous:
            unsupported.append("it has neither password_file nor allow_anonymous")
        if unsupported:
            self.notes.append(f"listener {port} is closed to all clients (see its `deny`): {'; '.join(unsupported)}")
            return found | CLOSED
        access = _Access(passwords, acl, id_is_user)
        self._access.append(access)
        if anonymous and passwords is None and acl is not None:
            self.notes.append(f"listener {port}: the ACL's users have no passwords, so they cannot log in here")
        if anonymous and not id_is_user:  # with use_username_as_clientid, Mosquitto requires a user name
            names = passwords is None and acl is None
            found["anonymous"] = {"access": "public", "names": names, "permissions": common([access.permissions(None)])}
        return found

    def _report(self, left: _Directives) -> list[str]:
        """Report the unconverted directives in ``left``.

        Add a note for each directive that does not affect access. Return a message for each directive that may restrict
        access.
        """
        unsupported = []
        for name, each in left.items():
            if _UNRELATED_TO_ACCESS.fullmatch(name.split()[0]):
                self.notes.append(f"{each.place}: {name} is not converted")
            elif not _NO_RESTRICTION.fullmatch(f"{name.split()[0]} {each.value}"):
                unsupported.append(f"{name} ({each.place}) cannot be converted and may restrict access")
        return unsupported

    def _passwords(self, directive: _Directive) -> dict[str, str]:
        found: dict[str, str] = {}
        seen: set[str] = set()
        for location, line in _lines(self._locate(directive)):
            user, _, stored = (each.strip() for each in line.partition(":"))
            if user in seen:
                found.pop(user, None)
                self.notes.append(f"{location}: this user is listed twice and is left out; keep only the current entry")
                continue
            seen.add(user)
            try:
                check_user(user)
                found[user] = parse(stored).line()
            except (ValueError, BadName):
                self.notes.append(f"{location}: not a valid user with a $6$ or $7$ hash; use `relay config password`")
        return found

    def _users(self) -> Iterator[Json]:
        """Yield the settings of each user.

        In relay, a user can log in on every listener. Each user therefore gets only the permissions that all of
        Mosquitto's listeners give that user.
        """
        files = [each.passwords for each in self._access if each.passwords is not None]
        for user, stored in {user: stored for each in files for user, stored in each.items()}.items():
            if any(each.get(user) != stored for each in files):
                self.notes.append(f"user {user} is left out, because the listeners' password files differ for it")
                continue
            per_listener = [each.permissions(user) for each in self._access]
            if any(each != per_listener[0] for each in per_listener):
                self.notes.append("per_listener_settings: users get only the permissions that all listeners give them")
            yield {"name": user, "password_scrypt": stored, "permissions": common(per_listener)}


def _lines(path: str) -> list[tuple[str, str]]:
    """Return the location and text of each line, skipping empty lines and comments."""
    lines = enumerate((each.strip() for each in read_text(path, FILE_BYTES_MAX, path).split("\n")), 1)
    return [(f"{path}:{number}", line) for number, line in lines if line and not line.startswith("#")]


def _flag(left: _Directives, name: str) -> bool:
    return name in left and left.pop(name).flag()


def _pop_if_equal(left: _Directives, name: str, value: str) -> bool:
    """If the directive ``name`` is set to ``value``, remove it from ``left`` and return True.

    Otherwise return False.
    """
    return name in left and left[name].value == value and bool(left.pop(name))


def _tls(left: _Directives) -> Json:
    if "certfile" not in left or "keyfile" not in left:
        return {}
    tls: Json = {"certificate": left.pop("certfile").value, "key": left.pop("keyfile").value}
    if "require_certificate" not in left or not left["require_certificate"].flag():
        for name in ("cafile", "capath", "require_certificate"):
            left.pop(name, None)
    elif "cafile" in left:
        tls |= {"client_ca": left.pop("cafile").value, "client_required": left.pop("require_certificate").flag()}
    return {"tls": tls}


def _mqtt(left: _Directives) -> Json:
    found: Json = {}
    if "max_inflight_messages" in left:
        found["in_flight_max"] = min(left.pop("max_inflight_messages").number() or U16, U16)
    for name, setting in (("max_keepalive", "keep_alive_s_max"), ("max_topic_alias", "topic_aliases_max")):
        if name in left:
            found[setting] = left.pop(name).number()
    if directive := left.pop("persistent_client_expiration", None):
        period = re.fullmatch("([0-9]{1,9})([hdwmy])", directive.value)
        if period is None:
            raise ConfigError(f"{directive.place}: expected a period such as 14d")
        found["session_s_max"] = min(int(period[1]) * PERIODS_S[period[2]], SECONDS_MAX)
    return {"mqtt": found} if found else {}
