"""Converts Centrifugo's channel and RPC namespaces to permissions, channel rules and HTTP hooks."""

from __future__ import annotations

import re
from typing import Final

from relay.compat.centrifuge.import_proxies import ProxyImporter
from relay.compat.centrifuge.import_source import CentrifugoFile
from relay.compat.centrifuge.protocol.channels import name_of
from relay.config.imports.source_file import Json
from relay.config.types import SECONDS_MAX
from relay.errors import ConfigError

COMMANDS: Final = ("subscribe", "publish", "presence", "history")
UNSUPPORTED_RESTRICTIONS: Final = re.compile(r".*(_cel|\.publication_data_format|\.protected|_disable_for_client)")
"""Matches the namespace options that restrict access, but have no equivalent. Centrifugo ignores unknown options."""


class NamespaceImporter:
    """Collects the settings that the namespaces of a file translate to.

    Attributes:
        users, guests: The permissions of clients with and without a user.
        rules: The entries of ``channels``.
        hooks: The entries of ``http_hooks``.
        protocol_options: Settings for the listener's ``centrifuge`` section.
    """

    def __init__(self, file: CentrifugoFile, proxies: ProxyImporter, is_insecure: bool) -> None:
        self._file = file
        self._proxies = proxies
        self._is_insecure = is_insecure
        # Without these two entries, a subscription would imply history, and a subscription token presence.
        self.users: Json = {"history": [], "as_subscriber": {}}
        self.guests: Json = {"history": [], "as_subscriber": {}}
        self.rules: list[Json] = []
        self.hooks: list[Json] = []
        self.protocol_options: Json = {"namespaces": []}

    def convert(self) -> None:
        """Convert all namespaces. Raises ``ConfigError``."""
        for key, name in self._list_namespaces("channel"):
            self._convert_channels(key, name)

        self._add_hook("call", self._proxies.for_all_calls(), ["**"])
        for key, name in self._list_namespaces("rpc"):
            self._add_hook("call", self._proxies.for_namespace(key, "rpc"), [_pattern_for(name)])

    def _list_namespaces(self, section: str) -> list[tuple[str, str]]:
        """Return the key and name of each namespace. The last is the top level, whose name is empty."""
        namespaces = []
        for key in self._file.entries(f"{section}.namespaces"):
            name = self._file.take(f"{key}.name", "")
            if not re.fullmatch(r"[-\w.]+", name):
                raise ConfigError(f"{self._file.key_in_file(key)}.name: expected a namespace's name")
            namespaces.append((key, name))
        return [*namespaces, (f"{section}.without_namespace", "")]

    def _convert_channels(self, key: str, name: str) -> None:
        file = self._file
        pattern = _pattern_for(name)
        with_private = [pattern, _pattern_for(f"${name}")] if name else [pattern]
        has_presence = file.take(f"{key}.presence", False)
        has_join_leave = file.take(f"{key}.join_leave", False)
        history = self._convert_history(key)
        self.rules.append(
            {"pattern": pattern, "presence": has_presence or has_join_leave, "joined_left": has_join_leave, **history}
        )

        self._convert_permission(key, "subscribe", [pattern])
        for action in ("publish", "presence", "history"):
            self._convert_permission(key, action, with_private)
        if file.take(f"{key}.allow_user_limited_channels", False) and not self._is_insecure:
            _grant([self.users, self.guests], "user_channels", [pattern])

        subscribers = [self.users["as_subscriber"], self.guests["as_subscriber"]]
        namespace: Json = {"name": name}
        if file.take_any(f"{key}.force_recovery", f"{key}.allow_recovery"):
            _grant(subscribers, "recover", with_private)
        if file.take(f"{key}.force_push_join_leave", False):
            _grant(subscribers, "join_leave", with_private)
            namespace["force_join_leave"] = True
        if file.take_list(f"{key}.allowed_delta_types"):
            self.protocol_options.setdefault("delta", []).extend(with_private)

        features = {"presence": has_presence, "history": history}
        namespace["unavailable"] = [command for command, is_enabled in features.items() if not is_enabled]
        self.protocol_options["namespaces"].append(namespace | self._convert_restrictions(key, is_top_level=not name))

    def _convert_permission(self, key: str, action: str, patterns: list[str]) -> None:
        for_client = self._file.take(f"{key}.allow_{action}_for_client", False)
        for_subscriber = self._file.take(f"{key}.allow_{action}_for_subscriber", False)
        for_guests = self._file.take(f"{key}.allow_{action}_for_anonymous", False)
        permits = [self.users, self.guests] if for_guests or self._is_insecure else [self.users]

        proxy = self._proxies.for_namespace(key, action) if action in ("subscribe", "publish") else None
        if proxy is not None:  # The proxy decides alone.
            self._add_hook(action, proxy, patterns)
            if not proxy:
                self._file.note_unsupported(
                    f"{key}.{action}", "denied, because its proxy has no HTTP endpoint in this file"
                )
        elif for_client or self._is_insecure:
            _grant(permits, action, patterns)
        elif for_subscriber and action != "subscribe":
            _grant([permit["as_subscriber"] for permit in permits], action, patterns)

    def _add_hook(self, action: str, proxy: Json | None, patterns: list[str]) -> None:
        """Let every client attempt ``action``, and let ``proxy`` decide. Do nothing without a usable proxy."""
        if not proxy:
            return
        _grant([self.users, self.guests], action, patterns)
        hook = {"event": action, "names": patterns, **proxy}
        if action == "subscribe":
            hook["check_reads"] = False
        self.hooks.append(hook)

    def _convert_history(self, key: str) -> Json:
        size = self._file.take(f"{key}.history_size", 0)
        age_s = self._file.take_seconds(f"{key}.history_ttl", "0s")
        if size <= 0 or age_s <= 0:
            return {}
        return {"history": {"messages_max": size, "age_s_max": min(age_s, SECONDS_MAX)}}

    def _convert_restrictions(self, key: str, is_top_level: bool) -> Json:
        """Return the namespace's ``channel_regex``, or settings that close it if it has an unsupported restriction."""
        file = self._file
        unsupported = []
        regex = file.take(f"{key}.channel_regex", "")
        if not _is_portable(regex):
            unsupported.append(f"{key}.channel_regex")
        if file.take(f"{key}.subscription_type", "stream") != "stream":
            unsupported.append(f"{key}.subscription_type")
        if self._proxies.for_namespace(key, "subscribe_stream") is not None:
            unsupported.append(f"{key}.subscribe_stream_proxy")
        if self._proxies.for_namespace(key, "sub_refresh") is not None:
            file.note(f"{key}.sub_refresh_proxy", "not called; a client subscribes again when its subscription expires")

        # Before version 6, the options of the top level are mixed with all other settings.
        if file.is_v6 or not is_top_level:
            for option in file.entries(key):
                if UNSUPPORTED_RESTRICTIONS.fullmatch(option) and file.key_in_file(option) in file.settings.remaining():
                    unsupported.append(option)
                file.settings.drop(file.key_in_file(option), "not converted")

        for option in unsupported:
            file.note_unsupported(option, "unsupported, so this namespace is closed (see `unavailable`)")
        if unsupported:
            return {"unavailable": list(COMMANDS)}
        return {"channel_regex": regex} if regex else {}


def _grant(permits: list[Json], action: str, patterns: list[str]) -> None:
    for permit in permits:
        permit.setdefault(action, []).extend(patterns)


def _pattern_for(namespace: str) -> str:
    return f"{name_of(namespace)}.**" if namespace else "*"


def _is_portable(regex: str) -> bool:
    """Return whether Python can use a regular expression that was written for Go."""
    if re.search(r"\[:\^?\w+:\]|\{,", regex):  # Python would accept these, with another meaning.
        return False
    try:
        re.compile(regex, re.ASCII)
    except re.error, ValueError:
        return False
    return True
