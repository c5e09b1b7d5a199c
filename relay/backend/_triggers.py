"""Writes the SQL that creates and drops the triggers which announce a table's changes through the outbox.

Each operation is one ``DO`` block, so it is atomic, and works with drivers that cannot send several statements. The
block looks up the tables' schemas, because the triggers' function must not depend on a writer's ``search_path``.

Statement triggers are much cheaper than row triggers, but PostgreSQL runs them only for the table that a statement
names, and not for replicated rows. So an ordinary table has them for its usual writers, and a row trigger for those in
the role ``replica``. A partitioned table, a partition and a table that inherits have the row trigger for all writers.

The function's name consists of three hashes: of the channel, of the channel without its columns, and of the table's
name. A realm counts as a part of the channel. The names of its triggers and markers add a suffix.
``_trigger_function`` explains the markers.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

from relay.backend._quoting import quote_literal, quote_name
from relay.backend._trigger_function import (
    COLUMN_MARKED_BY_CONSTRAINT,
    COLUMN_MARKED_BY_INDEX,
    SETTINGS,
    TriggerFunction,
)
from relay.errors import BadName, ConfigError
from relay.wire.names import check_name, refuse_own

_COLUMN: Final = re.compile(r"\{([^{}]+)\}")

_DECLARE: Final = """
DECLARE
    watched regclass := {table};
    column_names name[] := ARRAY[{columns}]::name[];
    watched_class pg_class;
    outbox regclass;
    outbox_name text;
    tables regclass[];
    types oid[];
    reason text;
    base_name text;
    function_name text;
    attempt int := 0;
    item record;
    marker record;
BEGIN
    SELECT * INTO watched_class FROM pg_class WHERE oid = watched;
"""
_REFUSE: Final = """
    outbox := {outbox};
    SELECT format('%s.%I', relnamespace::regnamespace, relname) INTO outbox_name FROM pg_class WHERE oid = outbox;
    tables := ARRAY(SELECT watched UNION SELECT relid FROM pg_partition_tree(watched));

    FOR item IN SELECT oid::regclass AS name, * FROM pg_class WHERE oid = ANY (tables) ORDER BY oid <> watched LOOP
        reason := CASE
            WHEN item.relkind = 'f' THEN
                'is a foreign table, whose rows can change without a trigger; create one in its own database'
            WHEN item.relkind NOT IN ('r', 'p') THEN
                'is not a table; create a trigger for each table that it reads'
            WHEN item.relpersistence = 't' THEN
                'is temporary, so no page can read it; use a permanent table'
            WHEN outbox IN (item.oid, pg_partition_root(item.oid)) THEN
                'is the outbox, whose announcements would announce themselves; name one of your own tables'
            WHEN item.relkind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE inhparent = item.oid) THEN
                'shows the rows of tables that inherit from it, which do not inherit its triggers; '
                'create a trigger for each of those, or use PARTITION BY'
            WHEN NOT pg_has_role(item.relowner, 'USAGE') THEN
                'belongs to another role, and only an owner can enable a trigger for replication; '
                'create the trigger as ' || item.relowner::regrole
            WHEN row_security_active(item.oid) THEN
                'forces row-level security on ' || current_user || ', who could not see what TRUNCATE removes; '
                'create the trigger as a role with BYPASSRLS'
        END;
        IF reason IS NOT NULL THEN
            RAISE feature_not_supported USING
                MESSAGE = format('relay cannot announce the changes of %s: %s %s', watched, item.name, reason);
        END IF;
    END LOOP;
    IF (SELECT relpersistence FROM pg_class WHERE oid = outbox) = 't' THEN
        RAISE feature_not_supported USING
            MESSAGE = format('the outbox %s is temporary, so other writers cannot use it; use a permanent one', outbox);
    END IF;

    FOR item IN
        SELECT name, attnum, attgenerated, atttypid FROM unnest(column_names) AS name
        LEFT JOIN pg_attribute ON attrelid = watched AND attname = name AND attnum > 0
    LOOP
        IF item.attnum IS NULL THEN
            RAISE undefined_column USING MESSAGE = format(
                '%s has no column %I; write its name as the database has it, without quotes', watched, item.name
            );
        END IF;
        types := ARRAY(
            WITH RECURSIVE bases (type) AS (
                SELECT item.atttypid UNION SELECT typbasetype FROM bases JOIN pg_type ON oid = type
            ) TABLE bases
        );
        reason := CASE
            WHEN item.attgenerated = 'v' THEN
                'is a virtual column, which triggers cannot read; make it STORED'
            WHEN 'money'::regtype = ANY (types) THEN
                'has the type money, whose text depends on the locale of the writer; use numeric'
            WHEN EXISTS (
                SELECT FROM pg_cast JOIN pg_proc ON pg_proc.oid = castfunc JOIN pg_language ON pg_language.oid = prolang
                WHERE castsource = ANY (types) AND casttarget = 'text'::regtype
                AND lanname NOT IN ('c', 'internal') AND pronamespace <> 'pg_catalog'::regnamespace
            ) THEN
                'has a cast to text of its own, which could fail a write, and would run with the rights of '
                || current_user || '; name a column of another type'
        END;
        IF reason IS NOT NULL THEN
            RAISE feature_not_supported USING
                MESSAGE = format('relay cannot announce the changes of %s: %I %s', watched, item.name, reason);
        END IF;
    END LOOP;

    -- Taking the strongest lock first avoids a deadlock with a transaction that reads the table and then writes.
    EXECUTE format('LOCK TABLE %s', watched);
    -- TRUNCATE is announced by reading the table, and even an owner can lack that permission.
    FOR item IN SELECT unnest(tables) AS name LOOP
        EXECUTE format('SELECT %s FROM %s LIMIT 0', {select_list}, item.name);
    END LOOP;
"""
_DROP: Final = """
    FOR item IN
        SELECT DISTINCT proname, tgfoid::regprocedure AS signature
        FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
        WHERE tgrelid = watched AND starts_with(tgname, 'relay_announce_')
        -- A partition also has triggers that belong to its parent.
        AND tgname <> proname || '_truncate'
        AND NOT EXISTS (
            SELECT FROM pg_depend WHERE classid = 'pg_trigger'::regclass AND objid = pg_trigger.oid AND deptype = 'P'
        )
        -- After a column is renamed, the channel can be given with either name.
        AND (starts_with(proname, '{prefix}') OR proname ~ '_{shape}[0-9a-f]+$' AND column_names::text[] = ARRAY(
            SELECT coalesce({marked_by_constraint}, {marked_by_index})
            FROM generate_series(1, cardinality(column_names)) AS number ORDER BY number
        ))
    LOOP
        -- This drops the triggers, also those on partitions that have been detached since.
        EXECUTE format('DROP FUNCTION %s CASCADE', item.signature);
        FOR marker IN
            SELECT conname FROM pg_constraint WHERE conrelid = watched AND starts_with(conname, item.proname)
        LOOP
            EXECUTE format('ALTER TABLE %s DROP CONSTRAINT %I', watched, marker.conname);
        END LOOP;
        FOR marker IN
            SELECT oid::regclass AS name FROM pg_index JOIN pg_class ON oid = indexrelid
            WHERE indrelid = watched AND starts_with(relname, item.proname)
        LOOP
            EXECUTE format('DROP INDEX %s', marker.name);
        END LOOP;
    END LOOP;
"""
_CREATE_FUNCTION: Final = """
    -- A table that had this name before may have left its function behind, or still use it under another name.
    LOOP
        base_name := '{prefix}{shape}' || left(encode(sha256(convert_to(
            format('%s.%s.%s', watched_class.relnamespace::regnamespace, watched_class.relname, attempt), 'UTF8'
        )), 'hex'), 12);
        function_name := format('%s.%s()', watched_class.relnamespace::regnamespace, base_name);
        -- Replacing an unused one would keep its owner and its permissions.
        IF EXISTS (
            SELECT FROM pg_proc WHERE oid = to_regprocedure(function_name) AND pg_has_role(proowner, 'USAGE')
            AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgfoid = pg_proc.oid)
        ) THEN
            EXECUTE 'DROP FUNCTION ' || function_name;
        END IF;
        -- A table that was made with LIKE can have copies of that table's markers.
        EXIT WHEN to_regprocedure(function_name) IS NULL AND NOT EXISTS (
            SELECT FROM pg_constraint WHERE conrelid = ANY (tables) AND starts_with(conname, base_name)
        );
        attempt := attempt + 1;
    END LOOP;

    EXECUTE format(
        'CREATE FUNCTION %s RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER %s AS %L',
        function_name,
        {settings},
        format(
            CASE watched_class.relkind WHEN 'p' THEN {partitioned_body} ELSE {body} END,
            VARIADIC ARRAY[
                outbox_name,
                base_name,
                (pg_identify_object_as_address('pg_class'::regclass, watched, 0)).object_names::text,
                pg_get_userbyid(watched_class.relowner)::text,
                (current_setting('server_version_num')::int >= 140000)::text
            ] || ARRAY(
                SELECT attnum::text FROM unnest(column_names) WITH ORDINALITY AS names (name, number)
                JOIN pg_attribute ON attrelid = watched AND attname = name ORDER BY number
            )
        )
    );

    -- Whoever may execute the function can attach it to a table of their own. Default privileges can allow that too.
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', function_name);
    FOR item IN
        SELECT grantee FROM pg_proc, aclexplode(proacl) WHERE oid = function_name::regprocedure AND grantee <> proowner
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s', function_name, item.grantee::regrole);
    END LOOP;
    -- Adding a partition copies the row trigger, which needs that permission.
    FOR item IN SELECT DISTINCT relowner FROM pg_class WHERE oid = ANY (tables) AND relkind = 'p' LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', function_name, item.relowner::regrole);
    END LOOP;
"""
# Neither kind of marker reads the table when it is created. A trigger or view as a marker would forbid changing the
# column's type, and a constraint on a partitioned table would forbid attaching a table that lacks it.
_CREATE_MARKERS: Final = """
    FOR item IN SELECT * FROM unnest(column_names) WITH ORDINALITY AS names (name, number) LOOP
        EXECUTE format(
            CASE watched_class.relkind
                WHEN 'p' THEN 'CREATE INDEX %2$I ON ONLY %1$s ((true)) INCLUDE (%3$I) WHERE false'
                ELSE 'ALTER TABLE %1$s ADD CONSTRAINT %2$I CHECK ((%3$I IS NULL) IS NOT NULL) NOT VALID'
            END,
            watched, base_name || '_' || item.number, item.name
        );
    END LOOP;
"""
_CREATE_TRIGGERS: Final = """
    EXECUTE format(
        'CREATE TRIGGER %s_row AFTER INSERT OR UPDATE OR DELETE ON %s FOR EACH ROW EXECUTE FUNCTION %s',
        base_name, watched, function_name
    );
    IF watched_class.relkind = 'p' OR EXISTS (SELECT FROM pg_inherits WHERE inhrelid = watched) THEN
        BEGIN
            EXECUTE format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %s_row', watched, base_name);
        EXCEPTION WHEN insufficient_privilege THEN
            RAISE feature_not_supported USING MESSAGE = format(
                'relay cannot announce the changes of %s: this release of PostgreSQL lets only a superuser enable '
                'the triggers of partitions (%s); install its latest minor release, or create the trigger as one',
                watched, SQLERRM
            );
        END;
    ELSE
        EXECUTE format('ALTER TABLE %s ENABLE REPLICA TRIGGER %s_row', watched, base_name);
        FOR item IN VALUES
            ('insert', 'INSERT', 'NEW TABLE AS new_rows'),
            ('update', 'UPDATE', 'OLD TABLE AS old_rows NEW TABLE AS new_rows'),
            ('delete', 'DELETE', 'OLD TABLE AS old_rows')
        LOOP
            EXECUTE format(
                'CREATE TRIGGER %s_%s AFTER %s ON %s REFERENCING %s FOR EACH STATEMENT EXECUTE FUNCTION %s',
                base_name, item.column1, item.column2, watched, item.column3, function_name
            );
        END LOOP;
        -- Those would miss the writes to a parent. PostgreSQL refuses to give one to a table with a trigger like this.
        EXECUTE format(
            'CREATE TRIGGER %s_no_parent AFTER DELETE ON %s REFERENCING OLD TABLE AS old_rows '
            'FOR EACH ROW WHEN (false) EXECUTE FUNCTION %s',
            base_name, watched, function_name
        );
    END IF;

    FOR item IN SELECT unnest(tables) AS name LOOP
        EXECUTE format(
            'CREATE TRIGGER %s_truncate BEFORE TRUNCATE ON %s EXECUTE FUNCTION %s', base_name, item.name, function_name
        );
        EXECUTE format('ALTER TABLE ONLY %s ENABLE ALWAYS TRIGGER %s_truncate', item.name, base_name);
    END LOOP;
"""
_TRY_OUTBOX: Final = """
    -- A trial finds whatever would fail the first write: a permission, a policy, a constraint or the outbox's trigger.
    BEGIN
        {set_local}
        EXECUTE format({sample_announcement}, outbox_name);
        RAISE SQLSTATE 'RLUND';
    EXCEPTION
        WHEN SQLSTATE 'RLUND' THEN NULL;  -- The trial has passed, and its row and settings are undone.
        WHEN OTHERS THEN RAISE USING ERRCODE = SQLSTATE, MESSAGE = format(
            'relay cannot announce the changes of %s: %s cannot insert into the outbox (%s); allow that, '
            'for example with INSERT on %s and USAGE on its sequence',
            watched, current_user, SQLERRM, outbox_name
        );
    END;
"""


class Trigger:
    """The triggers that announce the changes of ``table`` on ``channel``. ``outbox`` is a table's quoted name.

    Args:
        realm_parts: Literal texts with the names of columns between them, or nothing for the source's realm.
    """

    def __init__(self, table: str, channel: str, realm_parts: list[str], outbox: str) -> None:
        self._table = _quote_table(table)
        self._outbox = outbox
        texts, channel_columns = _parse_channel(channel)
        realm_texts = realm_parts[::2]
        self._columns = channel_columns + realm_parts[1::2]
        self._function = TriggerFunction(channel, texts, realm_texts, self._columns)
        # PostgreSQL cuts names at 63 bytes. The outbox's schema is left out, because naming it is optional.
        outbox_table = outbox.rpartition(".")[2]
        self._prefix = f"relay_announce_{_hash(f'{outbox_table} {channel}', *realm_parts)[:16]}_"
        self._shape = _hash(f"{outbox_table} {'{}'.join(texts)}", *realm_texts)[:8]

    def create_statement(self) -> str:
        """Return a statement that creates the triggers, or replaces them, or fails with the reason why it cannot."""
        refuse = _REFUSE.format(
            outbox=quote_literal(self._outbox),
            select_list=quote_literal(", ".join(map(quote_name, self._columns))),
        )
        create_function = _CREATE_FUNCTION.format(
            prefix=self._prefix,
            shape=self._shape,
            settings=quote_literal(" ".join(f"SET {name} = {value}" for name, value in SETTINGS.items())),
            body=quote_literal(self._function.body_template(is_partitioned=False)),
            partitioned_body=quote_literal(self._function.body_template(is_partitioned=True)),
        )
        try_outbox = _TRY_OUTBOX.format(
            set_local=" ".join(f"SET LOCAL {name} = {value};" for name, value in SETTINGS.items()),
            sample_announcement=quote_literal(self._function.sample_announcement_template()),
        )
        return self._block(refuse, self._drop(), create_function, _CREATE_MARKERS, _CREATE_TRIGGERS, try_outbox)

    def drop_statement(self) -> str:
        """Return a statement that drops the triggers, their function and their markers, if they exist."""
        return self._block(self._drop())

    def _drop(self) -> str:
        marker = "proname || '_' || number"
        return _DROP.format(
            prefix=self._prefix,
            shape=self._shape,
            marked_by_constraint=COLUMN_MARKED_BY_CONSTRAINT.format(table="watched", marker=marker),
            marked_by_index=COLUMN_MARKED_BY_INDEX.format(table="watched", marker=marker),
        )

    def _block(self, *steps: str) -> str:
        columns = ", ".join(map(quote_literal, self._columns))
        start = _DECLARE.format(table=quote_literal(self._table), columns=columns)
        return "DO " + quote_literal(f"{start}{''.join(steps)}END")


def _hash(*texts: str) -> str:
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()


def parse_realm(realm: str) -> list[str]:
    """Return the literal texts of a realm such as ``{company}``, alternating with the columns between them."""
    parts = _split_at_columns(realm)
    check_name("x".join(parts[::2]))
    return parts


def _split_at_columns(template: str) -> list[str]:
    parts = _COLUMN.split(template)
    if any("{" in text or "}" in text for text in parts[::2]):
        raise BadName(f"in {template!r}, each pair of braces must hold a column's name, as in 'board.{{board_id}}'")
    return parts


def _parse_channel(channel: str) -> tuple[list[str], list[str]]:
    """Return the literal texts of a channel such as ``board.{board_id}``, and the columns between them."""
    parts = _split_at_columns(channel)
    texts, columns = parts[::2], parts[1::2]
    shortest_name = "".join(texts)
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
    return ".".join(map(quote_name, names))
