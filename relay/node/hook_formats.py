"""Looks up the formats of auth webhooks and HTTP hooks."""

from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.wire._http_hooks import HookFormat


def hook_format(name: str) -> HookFormat:
    """Return the format that an entry of ``auth.http`` or ``http_hooks`` names."""
    formats = {"relay": HookFormat()}
    for integration in BUILTIN_INTEGRATIONS:
        formats.update(integration.hook_formats())
    return formats[name]
