"""Checks ``log.syslog`` and ``log.otlp``."""

from __future__ import annotations

import re
from collections.abc import Iterator

from relay.config import Config
from relay.node.checks.common import check_http_url, errors_from


def check_log_export(config: Config) -> Iterator[str]:
    """Check the addresses of the log's destinations, and the collector's headers."""
    syslog = config.log.syslog
    otlp = config.log.otlp
    if syslog is not None:
        from relay.bridges.logs.syslog import parse_address  # only needed with syslog

        yield from errors_from("", parse_address, str(syslog.address))

    if otlp is not None:
        yield from check_http_url("log.otlp.url", otlp.url)
        for index, header in enumerate(otlp.headers):
            if isinstance(header.value, str) and not re.fullmatch(r"[ -~]*", header.value):
                yield f"log.otlp.headers[{index}].value: expected printable ASCII"
