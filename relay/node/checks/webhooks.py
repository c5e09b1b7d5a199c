"""Checks the ``webhooks`` section."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.config import Config
from relay.core.queues.registry import WEBHOOKS
from relay.errors import BadName
from relay.node.checks.common import check_http_url
from relay.wire.names import check_name, check_pattern

WEBHOOK_SECRET_BYTES_MIN: Final = 16


def check_webhooks(config: Config) -> Iterator[str]:
    """Check each webhook's name, URL, secret, retry delays and channels."""
    index_by_name: dict[str, int] = {}
    for index, webhook in enumerate(config.webhooks):
        path = f"webhooks[{index}]"
        if index_by_name.setdefault(webhook.name, index) != index:
            yield f"{path}.name: {webhook.name!r} is the name of webhooks[{index_by_name[webhook.name]}] too"
        yield from check_http_url(f"{path}.url", webhook.url)
        if isinstance(webhook.secret, str) and len(webhook.secret.encode()) < WEBHOOK_SECRET_BYTES_MIN:
            yield f"{path}.secret: expected at least {WEBHOOK_SECRET_BYTES_MIN} bytes"
        if webhook.retry_s_min > webhook.retry_s_max:
            yield f"{path}.retry_s_min: {webhook.retry_s_min} is more than retry_s_max, which is {webhook.retry_s_max}"

        checks = [("name", WEBHOOKS + webhook.name, check_name), ("realm", webhook.realm, check_name)]
        checks += [(f"channels[{number}]", pattern, check_pattern) for number, pattern in enumerate(webhook.channels)]
        for setting, name, validate in checks:
            try:
                validate(name)
            except BadName as error:
                yield f"{path}.{setting}: {error}"
