"""The ``Outbox`` class, which sends messages as part of a PostgreSQL transaction."""

from __future__ import annotations

import re
from collections.abc import Awaitable
from datetime import datetime
from typing import Any, Final

from relay.backend import _options
from relay.backend._drivers import execute
from relay.backend._http import encode_request
from relay.backend._operations import body_field, enqueue_fields, job_body_field
from relay.backend._triggers import Trigger
from relay.errors import ConfigError
from relay.wire.names import check_name

# The payload is json, because jsonb cannot hold a NUL character and reorders the keys of an object.
_CREATE_TABLE: Final = """\
CREATE TABLE {table} (
    id bigserial PRIMARY KEY,
    method text NOT NULL,
    payload json NOT NULL,
    partition bigint NOT NULL DEFAULT 0,
    created_at timestamptz NOT NULL DEFAULT now()
)"""
# The payload is passed as text, because a codec that the application has set for json would encode it again. The
# function json() converts it in SQLite too, which tests often use; a cast to json would make it a number there.
_VALUES: Final = "(method, payload, partition) VALUES ({method}, json(CAST({payload} AS text)), {partition})"


class Outbox:
    """Writes messages to an outbox table, from which relay sends them if the transaction commits.

    The methods take the same arguments as those of ``Backend``, and a ``partition``: a number within which messages
    keep their order. They never commit. With an asynchronous connection, await each call.

    Args:
        connection: ``django.db.connection``, a session or connection of SQLAlchemy, or a connection of psycopg or
            asyncpg.
        table: The source's ``topic`` in the node's configuration.
    """

    def __init__(self, connection: Any, table: str = "relay_outbox") -> None:
        if not re.fullmatch(r"\w+(\.\w+)?", table):
            raise ConfigError(f"table: expected TABLE or SCHEMA.TABLE, not {table!r}")
        self._connection = connection
        self._table = ".".join(f'"{name}"' for name in table.split("."))

    def create_table(self) -> Any:
        """Create the table, for example in a migration."""
        return execute(self._connection, _CREATE_TABLE.format(table=self._table))

    def create_trigger(self, table: str, channel: str) -> Any:
        """Publish the text ``changed`` whenever a statement changes rows of ``table``, for example in a migration.

        Each statement announces the channels of its old and new rows, once for all rows that share one. Values are
        escaped as by ``to_segment``, and a row is skipped if a value is null or makes the name too long. ``TRUNCATE``
        and writes that name one of the table's partitions are not announced.

        The trigger runs with the rights of the role that creates it, so writers need none on the outbox. Writes fail
        if the outbox or a named column is missing, so drop the trigger before you rename or remove either. A table can
        have triggers for several channels, and creating one again is harmless.

        Args:
            table: ``TABLE`` or ``SCHEMA.TABLE``, without quotes.
            channel: The channel's name, in which braces name columns, as in ``board.{board_id}``. The first segment
                cannot name one.
        """
        return execute(self._connection, Trigger(table, channel, self._table).create_statement())

    def drop_trigger(self, table: str, channel: str) -> Any:
        """Remove the trigger that ``create_trigger`` has created with these arguments, if there is one."""
        return execute(self._connection, Trigger(table, channel, self._table).drop_statement())

    def publish(self, channel: str, value: Any, *, partition: int = 0, **options: Any) -> Any:
        """Publish a message to a channel's subscribers."""
        _options.check_options("publish", options, _options.PUBLISH | {"partition"})
        check_name(channel)
        return self._insert("publish", partition, channel=channel, **body_field(value), **options)

    def push(self, name: str, value: Any = b"", *, partition: int = 0, **options: Any) -> Any:
        """Send a direct message called ``name``, for example with ``user="ann"``."""
        _options.check_options("push", options, _options.PUSH | {"partition"})
        check_name(name)
        return self._insert("push", partition, name=name, **body_field(value), **options)

    def enqueue(
        self,
        queue: str,
        value: Any = b"",
        *,
        name: str = "",
        delay_s: float | None = None,
        deliver_at: int | datetime | None = None,
        partition: int = 0,
        **options: Any,
    ) -> Any:
        """Add a message to a queue. ``delay_s`` counts from now, not from the commit."""
        _options.check_options("enqueue", options, _options.ENQUEUE | {"partition"})
        if options.pop("track", False):
            raise ConfigError("a job has no handle before it is stored; call Backend.enqueue after the commit instead")
        fields = enqueue_fields(queue, name, delay_s, deliver_at)
        return self._insert("enqueue", partition, **fields, **job_body_field(value), **options)

    def _insert(self, method: str, partition: int, /, **fields: Any) -> Awaitable[None] | None:
        payload = encode_request(fields).decode()
        template = f"INSERT INTO {self._table} {_VALUES}"
        return execute(self._connection, template, method=method, payload=payload, partition=partition)
