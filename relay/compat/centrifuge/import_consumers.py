"""Converts Centrifugo's PostgreSQL consumers to bridges."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from relay.compat.centrifuge.import_source import CentrifugoFile
from relay.config.imports.source_file import Json, secret_setting

POLL_S_MAX: Final = 1.0
BATCH_MAX: Final = 10_000


def convert_consumers(file: CentrifugoFile) -> Iterator[Json]:
    """Yield an entry of ``bridges`` for each enabled PostgreSQL consumer, and add a note for any other."""
    for key in file.entries("consumers"):
        is_enabled = file.take(f"{key}.enabled", False) if file.is_v6 else not file.take(f"{key}.disabled", False)
        kind = file.take(f"{key}.type", "")
        if not is_enabled:
            file.settings.drop(key)
        elif kind != "postgresql":
            file.settings.drop(key, f"the {kind} consumer is not converted; see docs/integrations/brokers.md")
        elif file.take_any(f"{key}.postgresql.tls.enabled", f"{key}.postgresql.tls"):
            file.settings.drop(key, "not converted; move its TLS settings into the dsn, and import the file again")
        else:
            yield _convert_postgres(file, f"{key}.postgresql", file.take(f"{key}.name", "outbox"))


def _convert_postgres(file: CentrifugoFile, key: str, name: str) -> Json:
    file.settings.drop(f"{key}.num_partitions")  # relay reads every partition
    source = {
        "name": re.sub(r"[^A-Za-z0-9_-]", "-", name),
        "topic": file.take(f"{key}.outbox_table_name", ""),
        "format": "centrifugo",
        "batch_max": min(file.take(f"{key}.partition_select_limit", 0) or 100, BATCH_MAX),
        "poll_s": min(file.take_seconds(f"{key}.partition_poll_interval", "0") or 0.3, POLL_S_MAX),
        "notify_channel": file.take(f"{key}.partition_notification_channel", ""),
    }
    dsn = secret_setting(file.take(f"{key}.dsn", ""), file.settings.notes)
    if not dsn:
        dsn = {"env": f"CENTRIFUGO_CONSUMERS_{name.upper()}_POSTGRESQL_DSN"}
    file.note(key, "needs relay's extra `postgres`; see docs/integrations/postgres.md")
    return {"kind": "postgres", "dsn": dsn, "sources": [source]}
