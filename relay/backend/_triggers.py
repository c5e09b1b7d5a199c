"""Writes the SQL for triggers that announce a table's changes through the outbox.

Each operation is one ``DO`` block, so it is atomic, and works with drivers that cannot send several statements. The
block looks up the tables' schemas, because the trigger's function must not depend on a writer's ``search_path``.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

from relay.errors import BadName, ConfigError
from relay.wire.names import NAME_BYTES_MAX, check_name, refuse_own

PARTITIONS: Final = 1024
"""Announcements need no order, so each takes a random partition. Those are negative, to avoid the application's."""

_COLUMN: Final = re.compile(r"\{([^{}]+)\}")
_SPECIAL_IN_LITERAL: Final = re.compile(r"['\\%:{}]")
"""The characters that mean something in a string literal, or in the placeholders of ``execute`` or of a driver."""

# This matches the characters that `to_segment` escapes. In another encoding, the last range would match letters.
_NEEDS_ESCAPE: Final = r"""
    CASE getdatabaseencoding() WHEN 'UTF8' THEN E'[%.*\\x01-\\x1f\\x7f-\\x9f]' ELSE E'[%.*\\x01-\\x1f\\x7f]' END"""
_SEGMENT: Final = r"""
    CASE WHEN {value} !~ {needs_escape} THEN {value} ELSE (
        SELECT string_agg(
            CASE WHEN letter !~ {needs_escape} THEN letter
            ELSE upper(regexp_replace(encode(convert_to(letter, 'UTF8'), 'hex'), '..', E'%\\&', 'g')) END,
            '' ORDER BY place
        ) FROM unnest(string_to_array({value}, NULL)) WITH ORDINALITY AS letters (letter, place)
    ) END"""
# The last line skips the names that are too long or null, to which nobody could subscribe. OFFSET 0 keeps the planner
# from moving that check, and with it the escaping, ahead of DISTINCT, where it would run for each row.
_ANNOUNCEMENTS: Final = """
    SELECT 'publish', json_build_object('channel', channel, 'text', 'changed'), -1 - floor(random() * {partitions})
    FROM (SELECT {name} AS channel FROM (SELECT DISTINCT * FROM ({values}) AS every) AS each_once OFFSET 0) AS channels
    WHERE octet_length(channel) <= {name_bytes_max}"""

_DECLARE: Final = """
DECLARE
    watched regclass := {table};
    function_name text;
    insert_into text;
    check_table text;
    item record;
"""
_DROP: Final = """
    FOR item IN SELECT tgname, tgfoid FROM pg_trigger WHERE tgrelid = watched AND starts_with(tgname, '{prefix}') LOOP
        function_name := item.tgfoid::regprocedure;
        EXECUTE format('DROP TRIGGER %I ON %s', item.tgname, watched);
    END LOOP;
    IF function_name IS NOT NULL THEN
        EXECUTE 'DROP FUNCTION ' || function_name;
    END IF;
"""
_CREATE: Final = """
    -- A missing column should fail the migration, and not the first write after it.
    EXECUTE {check_columns} || watched || ' AS changed LIMIT 0';

    SELECT format('INSERT INTO %s.%I (method, payload, partition) ', relnamespace::regnamespace, relname)
    INTO insert_into FROM pg_class WHERE oid = {outbox}::regclass;
    SELECT format('%s.{prefix}%s()', relnamespace::regnamespace, left(encode(digest, 'hex'), 16))
    INTO function_name FROM pg_class, sha256(convert_to(relname, 'UTF8')) AS digest WHERE oid = watched;

    -- A later GRANT on all functions lets other roles attach this one to their own tables, whose casts it would run.
    -- The watched table is recognized for as long as it keeps either its name or its owner.
    SELECT format(
        'IF (TG_TABLE_SCHEMA, TG_TABLE_NAME) <> (%L, %L) THEN '
        'IF (SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = TG_RELID) NOT IN (current_user, %L) THEN '
        'RAISE insufficient_privilege USING MESSAGE = ''this trigger is for another table; create it again''; '
        'END IF; END IF;',
        nspname, relname, pg_get_userbyid(relowner)
    ) INTO check_table FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE pg_class.oid = watched;

    -- A dropped table leaves its function behind. Replacing that would keep its owner and its permissions.
    IF to_regprocedure(function_name) IS NOT NULL THEN
        EXECUTE 'DROP FUNCTION ' || function_name;
    END IF;
    -- A plan is kept for the session, so one that was made for many rows would otherwise be compiled at each write.
    EXECUTE format(
        'CREATE FUNCTION %s RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
        'SET search_path = pg_catalog, pg_temp SET jit = off AS %L',
        function_name,
        format(
            'BEGIN %5$s IF TG_OP = ''INSERT'' THEN %1$s %2$s; '
            'ELSIF TG_OP = ''DELETE'' THEN %1$s %3$s; '
            'ELSE %1$s %4$s; '
            'END IF; RETURN NULL; END',
            insert_into, {on_insert}, {on_delete}, {on_update}, check_table
        )
    );

    -- Whoever may execute the function can attach it to a table of their own. Default privileges can allow that too.
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', function_name);
    FOR item IN
        SELECT grantee FROM pg_proc, aclexplode(proacl) WHERE oid = function_name::regprocedure AND grantee <> proowner
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s', function_name, item.grantee::regrole);
    END LOOP;

    FOR item IN VALUES
        ('insert', 'NEW TABLE AS new_rows'),
        ('update', 'OLD TABLE AS old_rows NEW TABLE AS new_rows'),
        ('delete', 'OLD TABLE AS old_rows')
    LOOP
        EXECUTE format(
            'CREATE TRIGGER %I AFTER %s ON %s REFERENCING %s FOR EACH STATEMENT EXECUTE FUNCTION %s',
            '{prefix}' || item.column1, item.column1, watched, item.column2, function_name
        );
    END LOOP;
"""


class Trigger:
    """The triggers that announce the changes of ``table`` on ``channel``. ``outbox`` is a table's quoted name."""

    def __init__(self, table: str, channel: str, outbox: str) -> None:
        self._table = _quote_table(table)
        self._outbox = outbox
        self._texts, self._columns = _parse_channel(channel)
        # PostgreSQL cuts names at 63 bytes. The outbox's schema is left out, because naming it is optional.
        identity = f"{outbox.rpartition('.')[2]} {channel}"
        self._prefix = f"relay_announce_{hashlib.sha256(identity.encode()).hexdigest()[:16]}_"

    def create_statement(self) -> str:
        """Return a statement that creates the triggers, or replaces them."""
        create = _CREATE.format(
            prefix=self._prefix,
            outbox=_literal(self._outbox),
            check_columns=_literal(f"SELECT {self._select_list()} FROM "),
            on_insert=_literal(self._select_announcements("new_rows")),
            on_update=_literal(self._select_announcements("old_rows", "new_rows")),
            on_delete=_literal(self._select_announcements("old_rows")),
        )
        return self._block(_DROP.format(prefix=self._prefix) + create)

    def drop_statement(self) -> str:
        """Return a statement that drops the triggers and their function, if they exist."""
        return self._block(_DROP.format(prefix=self._prefix))

    def _block(self, statements: str) -> str:
        declarations = _DECLARE.format(table=_literal(self._table))
        return "DO " + _literal(f"{declarations}BEGIN{statements}END")

    def _select_list(self) -> str:
        """Return the expressions for the columns' values, cut to a length that is still too long for a name."""
        # A column's own collation could take different values for equal, or refuse regular expressions.
        values = [
            f'left(changed.{_quote_name(column)}::text COLLATE "C", {NAME_BYTES_MAX + 1}) AS value{number}'
            for number, column in enumerate(self._columns)
        ]
        return ", ".join(values) or "true"

    def _select_announcements(self, *transition_tables: str) -> str:
        """Return a query for the outbox's rows, one for each channel of the rows in ``transition_tables``."""
        parts = [_literal(self._texts[0])]
        for number, text in enumerate(self._texts[1:]):
            parts += [_SEGMENT.format(value=f"value{number}", needs_escape=_NEEDS_ESCAPE), _literal(text)]
        queries = [f"SELECT {self._select_list()} FROM {table} AS changed" for table in transition_tables]
        return _ANNOUNCEMENTS.format(
            name=" || ".join(parts),
            values=" UNION ALL ".join(queries),
            partitions=PARTITIONS,
            name_bytes_max=NAME_BYTES_MAX,
        )


def _parse_channel(channel: str) -> tuple[list[str], list[str]]:
    """Return the literal texts of a channel such as ``board.{board_id}``, and the columns between them."""
    parts = _COLUMN.split(channel)
    texts, columns = parts[::2], parts[1::2]
    shortest_name = "".join(texts)
    if "{" in shortest_name or "}" in shortest_name:
        raise BadName(f"in {channel!r}, each pair of braces must hold a column's name, as in 'board.{{board_id}}'")
    if columns and "." not in texts[0]:
        raise BadName(
            f"the first segment of {channel!r} must not name a column, or a writer could choose any channel; "
            f"add a prefix, as in 'board.{{board_id}}'"
        )
    check_name(shortest_name)
    refuse_own(shortest_name)
    return texts, columns


def _quote_table(table: str) -> str:
    names = table.split(".")
    if len(names) > 2 or not all(names):
        raise ConfigError(f"table: expected TABLE or SCHEMA.TABLE, not {table!r}")
    return ".".join(map(_quote_name, names))


def _quote_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _literal(text: str) -> str:
    """Quote ``text`` as a string in which no driver finds a placeholder, and which no setting reads differently."""
    return "E'" + _SPECIAL_IN_LITERAL.sub(lambda match: f"\\x{ord(match[0]):02x}", text) + "'"
