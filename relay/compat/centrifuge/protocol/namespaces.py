"""Checks channels against a listener's ``centrifuge.namespaces``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from relay.compat.centrifuge.protocol import codes
from relay.compat.centrifuge.protocol.channels import SEPARATOR
from relay.config._centrifuge_namespace import CentrifugeNamespace
from relay.wire.names import NAME_BYTES_MAX

UNRESTRICTED: Final = CentrifugeNamespace(name="")


def find_namespace(namespaces: Sequence[CentrifugeNamespace], channel: str) -> CentrifugeNamespace | None:
    """Return a channel's namespace, or None if it is unknown. If none are listed, every namespace exists."""
    if not namespaces:
        return UNRESTRICTED
    name, _ = _split_channel(channel)
    return next((namespace for namespace in namespaces if namespace.name == name), None)


def rejection_code(namespaces: Sequence[CentrifugeNamespace], channel: str, command: str) -> int:
    """Return the error code for a client's ``command`` on a channel, or 0 if its namespace accepts it."""
    if not namespaces:
        return 0
    namespace = find_namespace(namespaces, channel)
    if namespace is None:
        return codes.UNKNOWN_CHANNEL
    if not _is_valid_name(namespace, channel):
        return codes.BAD_REQUEST
    return codes.NOT_AVAILABLE if command in namespace.unavailable else 0


def _is_valid_name(namespace: CentrifugeNamespace, channel: str) -> bool:
    if not namespace.channel_regex:
        return channel.isascii()
    # Unlike in Go, ``$`` also matches before a final newline, and the time to match is not linear.
    if len(channel) > NAME_BYTES_MAX or channel.endswith("\n"):
        return False
    _, rest = _split_channel(channel)
    return re.search(namespace.channel_regex, rest, re.ASCII) is not None


def _split_channel(channel: str) -> tuple[str, str]:
    """Return a channel's namespace, which is "" at the top level, and the rest of its name."""
    name, separator, rest = channel.removeprefix("$").partition(SEPARATOR)
    return (name, rest) if separator else ("", channel)
