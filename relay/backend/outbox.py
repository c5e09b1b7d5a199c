"""The ``Outbox`` class, which sends messages as part of a PostgreSQL transaction."""

from __future__ import annotations

import copy
import re
import secrets
import time
from collections.abc import Awaitable
from datetime import datetime
from typing import Any, Final, Self

from relay.backend import _options
from relay.backend._drivers import execute
from relay.backend._http import encode_request
from relay.backend._operations import body_field, enqueue_fields, job_body_field
from relay.backend._triggers import Trigger, parse_realm
from relay.errors import BadBody, BadName, ConfigError
from relay.wire.job_tracking import FIRST_TICKET, JobHandle, create_key, with_tracking
from relay.wire.names import check_name, check_pattern, is_pattern

# The payload is json, because jsonb cannot hold a NUL character and reorders the keys of an object.
_CREATE_TABLE: Final = """\
CREATE TABLE IF NOT EXISTS {table} (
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

    The methods that send take the same arguments as those of ``Backend``, and a ``partition``: a number within which
    messages keep their order. No method commits. With an asynchronous connection, await each call.

    Args:
        connection: ``django.db.connection``, a session or connection of SQLAlchemy, or a connection of psycopg or
            asyncpg.
        table: The source's ``topic`` in the node's configuration.

    Attributes:
        realm_name: The name that was given to ``realm``, or "".
    """

    def __init__(self, connection: Any, table: str = "relay_outbox") -> None:
        if not re.fullmatch(r"\w+(\.\w+)?", table):
            raise ConfigError(f"table: expected TABLE or SCHEMA.TABLE, not {table!r}")
        self._connection = connection
        self._table = ".".join(f'"{name}"' for name in table.split("."))
        self.realm_name = ""

    def realm(self, name: str) -> Self:
        """Return an outbox on the same connection and table, whose rows and triggers are all for the realm ``name``.

        The source needs ``realm: "*"``, unless that is its own realm.
        """
        if not isinstance(name, str):
            raise ConfigError(f"realm: expected a string, not {name!r}; convert a numeric ID with str()")
        check_name(name)
        outbox = copy.copy(self)
        outbox.realm_name = name
        return outbox

    def create_table(self) -> Any:
        """Create the table, for example in a migration. Creating it again is harmless."""
        return execute(self._connection, _CREATE_TABLE.format(table=self._table))

    def create_trigger(self, table: str, channel: str, *, realm: str | None = None) -> Any:
        """Publish the text ``changed`` whenever a statement changes rows of ``table``, for example in a migration.

        Each statement announces the channels of its old and new rows, also if it is a ``TRUNCATE``, names a partition
        or is replicated. Values are escaped as by ``to_segment``, and a row is skipped if a value is null or makes the
        name too long. A table can have triggers for several channels, and creating one again is harmless.

        The trigger runs with the rights of the role that creates it, so writers need none on the outbox. That role must
        own the table, and be able to insert into the outbox. If the trigger cannot serve the table, the call raises the
        driver's error with the reason.

        Columns can be renamed. Writes fail if the outbox or a named column is missing, so drop the trigger before you
        remove either.

        Args:
            table: ``TABLE`` or ``SCHEMA.TABLE``, without quotes.
            channel: The channel's name, in which braces name columns, as in ``board.{board_id}``. The first segment
                cannot name one.
            realm: The channel's realm, in which braces name columns too, as in ``{company}``. These values are not
                escaped. The source needs ``realm: "*"``.
        """
        return execute(self._connection, self._trigger(table, channel, realm).create_statement())

    def drop_trigger(self, table: str, channel: str, *, realm: str | None = None) -> Any:
        """Remove the trigger that ``create_trigger`` has created with these arguments, if there is one.

        A column that has been renamed since can be given with either name.
        """
        return execute(self._connection, self._trigger(table, channel, realm).drop_statement())

    def _trigger(self, table: str, channel: str, realm: str | None) -> Trigger:
        if realm is not None and self.realm_name:
            raise ConfigError("realm: this outbox is for one realm already; use Outbox(connection) without .realm()")
        own_parts = [self.realm_name] if self.realm_name else []
        return Trigger(table, channel, own_parts if realm is None else parse_realm(realm), self._table)

    def publish(self, channel: str, value: Any, *, partition: int = 0, **options: Any) -> Any:
        """Publish a message to a channel's subscribers."""
        _options.check_options("publish", options, _options.PUBLISH | {"partition"})
        check_name(channel)
        return self._insert("publish", partition, channel=channel, **body_field(value), **options)

    def push(self, name: str, value: Any = b"", *, partition: int = 0, **options: Any) -> Any:
        """Send a direct message called ``name``, for example with ``user="ann"``.

        If that user is offline, the message is stored in their inbox.
        """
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
        track: bool = False,
        partition: int = 0,
        **options: Any,
    ) -> Any:
        """Add a message to a queue. ``delay_s`` counts from now, not from the commit.

        Args:
            track: Return the job's handle, with which anybody in the realm can follow and cancel it. The job is
                ``waiting`` while its row is in the table.
        """
        _options.check_options("enqueue", options, _options.ENQUEUE | {"partition"})
        fields = enqueue_fields(queue, name, delay_s, deliver_at)
        if not track:
            return self._insert("enqueue", partition, **fields, **job_body_field(value), **options)

        if options.get("idempotency_key"):
            raise BadBody("a tracked job in an outbox cannot have an idempotency_key; omit it, and store the handle")
        key = create_key(queue, None, "", secrets.token_bytes)
        handle = str(JobHandle(key, FIRST_TICKET + time.time_ns() // 1_000_000, queue))
        options["metadata"] = with_tracking(options.get("metadata"), key, queue)
        inserting = self._insert("enqueue", partition, **fields, **job_body_field(value), **options)
        return handle if inserting is None else _return_after(inserting, handle)

    def cancel_job(self, handle: str, *, running: bool = True) -> Any:
        """Cancel a tracked job, even if its row still waits in this table. The source must ``allow`` it.

        Args:
            running: Whether to cancel the job even if a consumer has it.
        """
        JobHandle.parse(handle)
        return self._insert("cancel_job", 0, handle=handle, running=running)

    def log_out(self, user: str) -> Any:
        """Revoke all tokens signed for ``user`` so far, and close the user's sessions. The source must ``allow`` it.

        This takes effect before the transaction's later rows, and never waits behind a waiting row.
        """
        return self._insert("log_out", 0, user=_check_user(user), issuer_time_us=time.time_ns() // 1000)

    def remove_from_channel(self, user: str, channel: str) -> Any:
        """Remove ``user`` from a channel, and revoke the subscription tokens signed for both so far.

        The user's subscriptions and membership end. The source must ``allow`` it. It is ordered like ``log_out``.

        Args:
            channel: A name, or a pattern that has a wildcard only at its end.
        """
        check_pattern(channel)
        if is_pattern(channel.rpartition(".")[0]):
            raise BadName(f"{channel!r} may have a wildcard only at its end")
        fields = {"user": _check_user(user), "channel": channel, "issuer_time_us": time.time_ns() // 1000}
        return self._insert("remove_from_channel", 0, **fields)

    def _insert(self, method: str, partition: int, /, **fields: Any) -> Awaitable[None] | None:
        if self.realm_name:
            fields["realm"] = self.realm_name
        payload = encode_request(fields).decode()
        template = f"INSERT INTO {self._table} {_VALUES}"
        return execute(self._connection, template, method=method, payload=payload, partition=partition)


def _check_user(user: str) -> str:
    # The node could refuse it only after the commit, when the caller believes that the user is out.
    if not isinstance(user, str) or not user or "\0" in user:
        raise BadBody(f"user: expected a user's name as a string, not {user!r}")
    return user


async def _return_after(awaitable: Awaitable[None], result: str) -> str:
    await awaitable
    return result
