"""Reads the configuration of Centrifugo 4, 5 or 6 by the names that its settings have in version 6."""

from __future__ import annotations

import re
from typing import Any, Final

from relay.config.centrifuge import TRANSPORTS
from relay.config.imports.source_file import AccessNote, ForeignConfig

V6_SECTIONS: Final = ("http_server", "http_api", "client", "channel", "rpc")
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
    ("client.disallow", "disallow"),
    ("client.subscribe_to_user_personal_channel.enabled", "user_subscribe_to_personal"),
    ("client.subscribe_to_user_personal_channel.single_connection", "user_personal_single_connection"),
    ("client.subscribe_to_user_personal_channel.", "user_"),
    ("rpc.without_namespace.", ""),
    ("rpc.", "rpc_"),
    ("client.subscription_token.enabled", "separate_subscription_token_config"),
    ("client.subscription_token.", "subscription_token_"),
    ("client.", "client_"),
    ("channel.without_namespace.", ""),
    ("channel.namespaces", "namespaces"),
    ("channel.", "channel_"),
    ("websocket.disabled", "websocket_disable"),
    ("emulation.", "emulation_"),
    *((f"{transport}.", f"{transport}_") for transport in TRANSPORTS),
)
"""Pairs of name prefixes: a prefix in version 6, and the equivalent in version 5. The first matching pair applies."""


class CentrifugoFile:
    """A parsed configuration file. Reading a setting marks it as converted.

    Attributes:
        settings: The settings under the names that they have in the file.
    """

    def __init__(self, tree: object) -> None:
        self.settings = ForeignConfig(_lower_case(tree))
        self.is_v6 = any(self.settings.parts(section) for section in V6_SECTIONS)

    def key_in_file(self, key: str) -> str:
        """Return the name that a version 6 setting has in this file."""
        if not self.is_v6:
            for v6_prefix, v5_prefix in V5_NAMES:
                if key.startswith(v6_prefix):
                    return v5_prefix + key.removeprefix(v6_prefix)
        return key

    def take[T](self, key: str, default: T) -> T:
        """Return a setting as the type of ``default``."""
        return self.settings.take(self.key_in_file(key), default)

    def take_any(self, *keys: str) -> bool:
        """Return whether any of the settings has a value other than "", false or 0."""
        values = [self.take(key, "").lower() for key in keys]
        return any(value not in ("", "false", "f", "0") for value in values)

    def take_list(self, key: str) -> list[str]:
        """Return a list of words, which may also be written as one string."""
        texts = self.settings.texts(self.key_in_file(key))
        return [word for text in texts for word in re.findall(r"(?:\{[^}]*\}|[^\s,])+", text)]

    def take_seconds(self, key: str, default: str) -> float:
        """Return a duration in seconds."""
        return self.settings.seconds(self.key_in_file(key), default)

    def entries(self, key: str) -> list[str]:
        """Return the full keys of a list's items or a section's settings."""
        return [f"{key}.{part}" for part in self.settings.parts(self.key_in_file(key))]

    def note(self, key: str, text: str) -> None:
        """Add a comment about a setting to the result."""
        self.settings.notes.append(f"{self.key_in_file(key)}: {text}")

    def note_unsupported(self, key: str, text: str) -> None:
        """Like ``note``, but for a setting that changes clients' access, so that the import fails."""
        self.settings.notes.append(AccessNote(f"{self.key_in_file(key)}: {text}"))


def _lower_case(tree: Any) -> Any:
    """Convert all keys to lower case, because Centrifugo ignores their case."""
    if isinstance(tree, dict):
        return {str(key).lower(): _lower_case(value) for key, value in tree.items()}
    if isinstance(tree, list):
        return [_lower_case(item) for item in tree]
    return tree
