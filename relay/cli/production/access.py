"""Keeps the access that a project grants during development out of production.

Access for the developer's own machine is removed, with a note, and secrets are replaced. Whatever could be meant for
either, such as a user with a password, stops the command until the user has decided.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from relay.admin.auth import hash_of
from relay.cli.production.project import OVERRIDES_FILE, Project
from relay.cli.production.secret_files import SecretFiles
from relay.cli.production.site import DIRECTORY
from relay.config import Config, Listener
from relay.config._http_hooks import EndpointSettings
from relay.config._markers import DIALED, has_marker
from relay.config.api import Api
from relay.config.auth import Auth, CallOut, Jwt
from relay.config.direct import Turn
from relay.config.loader import plugin_values, schema
from relay.config.loader.load import value_at
from relay.config.loader.own_paths import contains, published_directories
from relay.config.loader.schema import Path, dotted
from relay.config.quic import Quic
from relay.config.tls import Tls
from relay.config.types import SecretRef
from relay.config.wamp import HttpBridge
from relay.config.webhooks import Webhook
from relay.core.auth.chain import anonymous_settings_for, credential_settings, external_credential_setting
from relay.errors import ConfigError
from relay.node.checks.guards.sections import walk_sections
from relay.node.endpoints import parse_endpoint
from relay.util.redaction import is_secret_name, redact

_GUESTS: Final = "admits guests"
_USERS: Final = "has users who could log in with their credentials from development"
_ISSUER: Final = "trusts the same signing key as in development"
_CERTIFICATES: Final = "trusts the same client certificates as in development"
_REASONS_TO_ASK: Final[dict[type, dict[str, str]]] = {
    Auth: {"allow_anonymous": _GUESTS, "static": _USERS, "keys": _USERS, "wamp": _USERS},
    Jwt: {"guest_permissions": _GUESTS, "public_key": _ISSUER, "public_key_file": _ISSUER},
    CallOut: {"guest_permissions": _GUESTS},
    Api: {"certificates": _CERTIFICATES},
    Tls: {"client_ca": _CERTIFICATES, "key": "is the same private key as in development"},
    Quic: {"key_log": "records the keys of all connections"},
}
_SECTIONS_WITH_RANDOM_SECRETS: Final = (Jwt, Webhook, EndpointSettings, Turn)
"""The sections whose secret relay may choose. Any other is a password of another system, or has a format."""
_LOCAL_ORIGIN: Final = re.compile(
    r"null|file://|[^/]+://(([^/]*\.)?localhost|127\.[\d.*]+|\[::1\])(:.*)?", re.IGNORECASE
)


def remove_local_access(project: Project) -> None:
    """Remove what trusts the node's own machine, or the pages of a development server."""
    config = project.validate()
    if not config.auth.allow_anonymous:
        inheriting = [listener for listener in config.listeners if listener.anonymous is None]
        if any(anonymous_settings_for(config, listener).enabled for listener in inheriting):
            project.notes.append("guests, whom the project admits from its own machine, are refused")
        project.put(("auth", "anonymous", "enabled"), False)

    this_machine = ("api", "this_machine")
    if config.api.this_machine not in ("auto", "nobody") and not project.is_confirmed(this_machine):
        project.put(this_machine, None)
        project.notes.append("api.this_machine is left out, so your back end needs its API key")

    for path, section in walk_sections(config):
        if isinstance(section, Listener):
            _remove_local_access_of_listener(project, path, section)


def _remove_local_access_of_listener(project: Project, path: Path, listener: Listener) -> None:
    has_local_guests = listener.anonymous is not None and listener.anonymous.access == "local"
    if has_local_guests and not project.is_confirmed((*path, "anonymous", "access")):
        project.put((*path, "anonymous"), {"access": "off"})
        project.notes.append(f"guests are refused on the listener {listener.label}")

    origins_path = (*path, "websocket", "origins")
    local = [origin for origin in listener.websocket.origins if _LOCAL_ORIGIN.fullmatch(origin)]
    if local and not project.is_confirmed(origins_path):
        project.put(origins_path, [origin for origin in listener.websocket.origins if origin not in local])
        project.notes.append(f"pages from {', '.join(local)} are refused; --origin names the sites that may connect")


def require_decisions(project: Project) -> None:
    """Raise ``ConfigError`` with all settings that may be only for development, unless the user has confirmed them."""
    questions = []
    for path, section in walk_sections(project.validate()):
        for setting, reason in _doubtful_settings(path, section):
            if value_at(project.settings, setting) is not None and not project.is_confirmed(setting):
                questions.append((dotted(setting), reason))
    if not questions:
        return

    example, _ = questions[0]
    lines = [
        f"{project.file} has settings that may be meant only for development:",
        *(f"  {name} {reason}" for name, reason in questions),
        f"Write one of these for each into {OVERRIDES_FILE} (create it if need be), and repeat the command:",
        "set:     # give it another value, or null to leave it out",
        f"  {example}: VALUE",
        "keep:    # confirm that it is right for production too",
        f"  - {example}",
    ]
    raise ConfigError("\n".join(lines))


def _doubtful_settings(path: Path, section: Struct) -> Iterator[tuple[Path, str]]:
    for name, reason in _REASONS_TO_ASK.get(type(section), {}).items():
        if getattr(section, name):
            yield (*path, name), reason
    for field in schema.struct(type(section)).fields:
        if has_marker(field, DIALED) and getattr(section, field.name):
            yield (*path, field.encode_name), "names the same server as in development"

    if isinstance(section, HttpBridge) and section.secret is None:
        yield path, "accepts requests without a signature"
    if isinstance(section, Listener):
        if section.anonymous is not None and section.anonymous.access == "public":
            yield (*path, "anonymous", "access"), _GUESTS
        if not parse_endpoint(section.address).is_local:
            yield (*path, "address"), "is open to other machines, without nginx"
        if any("*" in origin or origin.startswith("http:") for origin in section.websocket.origins):
            yield (*path, "websocket", "origins"), "has a wildcard, or a site without TLS"


def require_a_login(project: Project) -> None:
    """Raise ``ConfigError`` if no client could connect any more."""
    config = project.validate()
    has_guests = any(anonymous_settings_for(config, listener).enabled for listener in config.listeners)
    if has_guests or credential_settings(config.auth) or external_credential_setting(config):
        return
    remedy = "add auth.jwt (docs/guides/authentication.md), or admit everybody with auth.allow_anonymous"
    if not config.handlers.plugins:
        raise ConfigError(f"{project.file} has no logins, so nobody could connect in production; {remedy}")
    project.notes.append(f"nobody can connect unless one of your plugins authenticates clients; otherwise, {remedy}")


def refuse_published_secrets(project: Project) -> None:
    """Raise ``ConfigError`` if a node would serve the generated directory."""
    root = project.file.parent
    for published in published_directories(project.validate()):
        if contains(str(root / published.path), str(root / DIRECTORY)):
            raise ConfigError(
                f"{published.name}: {published.path} would publish the directory {DIRECTORY} with its secrets; "
                "give the public files a directory of their own"
            )


def replace_secrets(project: Project, files: SecretFiles) -> None:
    """Give production its own API keys, and a file of its own for each secret."""
    config = project.validate()
    for index, key in enumerate(config.api.keys):
        project.put(("api", "keys", index, "hash"), hash_of(files.api_key(key.name)))

    for path, section in walk_sections(config):
        is_random = isinstance(section, _SECTIONS_WITH_RANDOM_SECRETS)
        for field in schema.struct(type(section)).fields:
            setting = (*path, field.encode_name)
            is_secret = schema.is_secret(field) and value_at(project.settings, setting)
            if is_secret and not project.is_confirmed(setting, by_name=is_random):
                name = _stable_name(config, setting)
                project.put(setting, files.generate(name) if is_random else files.request(name))

    _replace_secrets_of_plugins(project, config, files)


def _replace_secrets_of_plugins(project: Project, config: Config, files: SecretFiles) -> None:
    def replace(value: object, path: Path) -> object:
        looks_secret = isinstance(value, str) and value and (is_secret_name(str(path[-1])) or redact(value) != value)
        if (isinstance(value, SecretRef) or looks_secret) and not project.is_confirmed(path):
            return files.request(".".join(map(str, path)))
        return schema.as_written(value)

    if config.plugin_settings:
        project.put((plugin_values.SECTION,), plugin_values.map_values(config.plugin_settings, replace))
    if config.plugin_settings or config.protocol_settings or any(each.extra for each in config.components):
        project.notes.append("relay cannot judge the settings of your own code; check them for development's values")


def _stable_name(config: Config, path: Path) -> str:
    """Name a setting by its entries' names instead of their indexes, so that reordering a list swaps no secrets."""
    words = []
    value: object = config
    for step in path[:-1]:
        if isinstance(step, str):
            value = getattr(value, step)
            words.append(step)
        else:
            assert isinstance(value, tuple)
            value = value[step]
            words.append(getattr(value, "name", "") or str(step))
    return ".".join([*words, str(path[-1])])
