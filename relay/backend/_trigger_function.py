"""Writes the PL/pgSQL function that a table's triggers run, which inserts the announcements into the outbox.

PostgreSQL does not update a function's text when a column is renamed, and a restore renumbers the columns. So each
column of the channel has a *marker*: a constraint or index without any effect, which PostgreSQL does keep up to date.
While the columns have their original names, the function runs statements whose plans are kept. Otherwise, it writes
them anew at each call.

The text is a template for PostgreSQL's ``format``, whose arguments are known only in the database:

1. the outbox's qualified name;
2. the function's name without its schema, with which the names of its triggers and markers begin;
3. the watched table's schema and name, as an array;
4. the name of that table's owner;
5. whether this is PostgreSQL 14 or later;
6. and the following: the number of each column, with which the usual call avoids looking up its marker.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.backend._quoting import quote_literal, quote_name
from relay.wire.names import NAME_BYTES_MAX

PARTITIONS: Final = 1024
"""Announcements need no order, so each takes a random partition. Those are negative, to avoid the application's."""
REMEMBERED_BYTES_MAX: Final = 16_384
"""The size of a transaction's list of what a row trigger has announced. A full list is started again."""

SETTINGS: Final = {
    "search_path": "pg_catalog, pg_temp",
    # A plan is kept for the session, so one that was made for many rows would otherwise be compiled at each write.
    "jit": "off",
    # With a writer's `off`, any policy on the outbox would be an error.
    "row_security": "on",
    # These decide how a value is written as text.
    "DateStyle": "ISO",
    "TimeZone": "GMT",  # Unlike UTC, it needs no files of time zones.
    "IntervalStyle": "postgres",
    "extra_float_digits": "1",
    "bytea_output": "hex",
}
"""The settings with which the function runs, whatever the writer's are. Each adds about 1 µs to a write."""

# A query of pg_attribute would show a transaction with an older snapshot a name that its statements no longer accept.
_COLUMN_NAME: Final = "(pg_identify_object_as_address('pg_class'::regclass, {table}, {number})).object_names[3]"
COLUMN_MARKED_BY_CONSTRAINT: Final = f"""(
    SELECT {_COLUMN_NAME.format(table="conrelid", number="conkey[1]")}
    FROM pg_constraint WHERE conrelid = {{table}} AND conname = {{marker}})"""
"""An expression for the present name of the column that ``marker`` marks in ``table``, or null if that is gone."""
COLUMN_MARKED_BY_INDEX: Final = f"""(
    SELECT {_COLUMN_NAME.format(table="indrelid", number="indkey[1]")} FROM (
        SELECT indrelid, indkey FROM pg_class JOIN pg_index ON indexrelid = pg_class.oid
        WHERE relname = {{marker}} OFFSET 0
    ) AS indexes WHERE pg_partition_root(indrelid) = pg_partition_root({{table}}) LIMIT 1)"""
"""The same for a partitioned table, or one of its partitions."""
# After a restore, no column may have this number, and before PostgreSQL 14, asking for its name is an error. A question
# for a privilege is answered with null instead, if it is one that the table as a whole cannot grant.
_IF_COLUMN_EXISTS: Final = """
    CASE WHEN %5$L OR has_column_privilege('public', TG_RELID, {number}, 'SELECT WITH GRANT OPTION') IS NOT NULL
    THEN {check} END"""
# This is the cheapest way to ask for a column's name. It is false if the server translates its messages.
_HAS_ORIGINAL_DESCRIPTION: Final = """pg_describe_object('pg_class'::regclass, TG_RELID, {number})
    = 'column ' || {name} || ' of table ' || quote_ident((%3$L::text[])[1]) || '.' || quote_ident((%3$L::text[])[2])"""

# This matches the characters that `to_segment` escapes. In another encoding, the last range would match letters.
_NEEDS_ESCAPE: Final = r"""CASE getdatabaseencoding()
    WHEN 'UTF8' THEN E'[\x25.*\\x01-\\x1f\\x7f-\\x9f]' ELSE E'[\x25.*\\x01-\\x1f\\x7f]' END"""
_SEGMENT: Final = r"""
    CASE WHEN {value} ~ E'[\x25.*\\x01-\\x1f\\x7f-\\x9f]' THEN array_to_string(ARRAY(
        SELECT CASE WHEN letter !~ {needs_escape} THEN letter
            ELSE upper(regexp_replace(encode(convert_to(letter, 'UTF8'), 'hex'), '..', E'\x25\\&', 'g')) END
        FROM unnest(string_to_array({value}, NULL)) WITH ORDINALITY AS letters (letter, place) ORDER BY place
    ), '') ELSE {value} END"""
# The last line skips the names that are too long or null, to which nobody could subscribe. OFFSET 0 keeps the planner
# from moving that check, and with it the escaping, ahead of DISTINCT, where it would run for each row.
_ANNOUNCEMENTS_BEFORE_VALUES: Final = """(method, payload, partition)
    SELECT 'publish', json_object(ARRAY['channel', channel, 'text', 'changed'{realm_field}]), random() * -{spread} - 1
    FROM (SELECT {name} AS channel, {realm} AS realm FROM (SELECT DISTINCT * FROM ("""
_ANNOUNCEMENTS_AFTER_VALUES: Final = f""") AS every) AS each_once OFFSET 0) AS channels
    WHERE octet_length(channel) <= {NAME_BYTES_MAX} AND realm IS NOT NULL"""

_BODY: Final = """
DECLARE
    is_as_created boolean;
    source text;
    candidates text;
    versions text[];
    version text[];
    entry text;
    remembered text;
BEGIN
    -- The usual call comes first, because each expression that it passes is prepared again in each transaction.
    IF TG_LEVEL = 'STATEMENT' AND TG_OP <> 'TRUNCATE' AND {has_original_descriptions}
        AND TG_TABLE_SCHEMA = (%3$L::name[])[1] AND TG_TABLE_NAME = (%3$L::name[])[2]
    THEN
        {announce_statement}
    END IF;
    {skip_detached_partition}

    -- A later GRANT on all functions lets other roles attach this one to their own tables, whose casts it would run.
    -- The watched table is recognized for as long as it keeps either its name or its owner.
    IF {name_of_table} <> %3$L::text[] THEN
        IF NOT EXISTS (
            SELECT FROM pg_class
            WHERE oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(TG_RELID)) || TG_RELID)
            AND (pg_get_userbyid(relowner) IN (current_user, %4$L)
                OR ARRAY[(SELECT nspname FROM pg_namespace WHERE oid = relnamespace), relname]::text[] = %3$L::text[])
        ) THEN
            RAISE insufficient_privilege USING MESSAGE = 'this trigger is for another table; create it again';
        END IF;
    END IF;

    -- An outbox that is replicated too brings the publisher's announcements, with whose IDs new ones would collide.
    IF current_setting('session_replication_role') = 'replica' THEN
        IF EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = %1$L::regclass)
            AND EXISTS (SELECT FROM pg_stat_get_subscription(NULL) WHERE pid = pg_backend_pid())
        THEN
            RETURN NULL;
        END IF;
    END IF;

    is_as_created := {numbers_show_original_names};
    IF is_as_created IS NOT TRUE THEN
        is_as_created := {markers_show_original_names};
    END IF;
    IF is_as_created AND TG_LEVEL = 'ROW' THEN
        BEGIN
            versions := ARRAY[ARRAY[{old_values}], ARRAY[{new_values}]];
        EXCEPTION WHEN datatype_mismatch THEN
            -- This session has planned the line above before a column's type was changed, and never plans it again.
            is_as_created := false;
        END;
    ELSIF is_as_created AND TG_OP <> 'TRUNCATE' THEN
        {announce_statement}
    END IF;

    IF versions IS NULL THEN
        source := CASE
            WHEN TG_OP = 'TRUNCATE' THEN TG_RELID::regclass::text
            WHEN TG_LEVEL = 'ROW' THEN '(SELECT ($1).* UNION ALL SELECT ($2).*)'
            WHEN TG_OP = 'UPDATE' THEN '(TABLE old_rows UNION ALL TABLE new_rows)'
            WHEN TG_OP = 'INSERT' THEN 'new_rows'
            ELSE 'old_rows'
        END || ' AS changed';
        {join_columns}

        IF TG_OP = 'TRUNCATE' THEN
            IF row_security_active(TG_RELID) THEN
                RAISE insufficient_privilege USING
                    MESSAGE = 'relay cannot announce TRUNCATE, because row-level security hides rows of '
                        || TG_RELID::regclass || ' from ' || current_user,
                    HINT = 'Use DELETE, or call create_trigger again as a role with BYPASSRLS.';
            END IF;
        END IF;
        IF TG_LEVEL = 'STATEMENT' THEN
            EXECUTE 'INSERT INTO ' || %1$L || {before_source} || source || {after_source};
            RETURN NULL;
        END IF;
        EXECUTE {select_versions} || source || ')' INTO versions USING coalesce(OLD, NEW), coalesce(NEW, OLD);
    END IF;

    -- Rows come one at a time, so a setting lists what has been announced. A rollback to a savepoint restores it
    -- together with the outbox. It starts with the transaction's ID, so that no value from elsewhere counts.
    FOREACH version SLICE 1 IN ARRAY versions LOOP
        CONTINUE WHEN array_position(version, NULL) IS NOT NULL;
        entry := to_json(version)::text || chr(10);
        remembered := coalesce(current_setting('relay.%2$s', true), '');
        IF NOT starts_with(remembered, txid_current()::text || chr(10))
            OR octet_length(remembered) > {remembered_bytes_max}
        THEN
            remembered := txid_current()::text || chr(10);
        END IF;
        CONTINUE WHEN strpos(remembered, chr(10) || entry) > 0;
        {announce_version};
        remembered := set_config('relay.%2$s', remembered || entry, true);
    END LOOP;
    RETURN NULL;
END"""
_ANNOUNCE_STATEMENT: Final = """
        IF TG_OP = 'UPDATE' THEN {update};
        ELSIF TG_OP = 'INSERT' THEN {insert};
        ELSE {delete};
        END IF;
        RETURN NULL;"""
_SKIP_DETACHED_PARTITION: Final = """
    -- A detached partition loses the trigger for rows, but keeps that for TRUNCATE.
    IF TG_OP = 'TRUNCATE' THEN
        IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = TG_RELID AND tgname = '%2$s_row') THEN
            RETURN NULL;
        END IF;
    END IF;"""
_NAME_OF_TABLE: Final = "ARRAY[TG_TABLE_SCHEMA, TG_TABLE_NAME]::text[]"
_NAME_OF_ROOT: Final = """(pg_identify_object_as_address(
        'pg_class'::regclass, coalesce(pg_partition_root(TG_RELID), TG_RELID), 0)).object_names"""
_JOIN_COLUMN: Final = """
        -- If another column has taken over the name, pages may follow either, so both are announced.
        SELECT string_agg('changed.' || quote_ident(name) || '::text COLLATE "C"', ', ') INTO candidates FROM (
            SELECT {marked_column} UNION
            SELECT {name}::name::text FROM pg_attribute
            WHERE attrelid = TG_RELID AND attnum > 0 AND {attribute_name} = {name}::name::text
        ) AS names (name);
        IF candidates IS NULL THEN
            RAISE undefined_column USING
                MESSAGE = 'relay cannot announce this change on ' || {channel} || ', because ' || TG_RELID::regclass
                    || ' has lost the column ' || {name},
                HINT = 'Call drop_trigger with this table and channel.';
        END IF;
        source := source || ', unnest(ARRAY[' || candidates || ']) AS column{number} (value)';"""


class TriggerFunction:
    """The function that announces changes on ``channel``, which consists of ``texts`` with ``columns`` between them.

    The remaining ``columns`` stand between the ``realm_texts``. Without those, an announcement names no realm.
    """

    def __init__(self, channel: str, texts: list[str], realm_texts: list[str], columns: list[str]) -> None:
        self._channel = channel
        self._texts = texts
        self._realm_texts = realm_texts
        self._columns = columns

    def body_template(self, *, is_partitioned: bool) -> str:
        """Return the function's text, with the placeholders that the module describes."""
        find_column = COLUMN_MARKED_BY_INDEX if is_partitioned else COLUMN_MARKED_BY_CONSTRAINT
        description_checks, number_checks, marker_checks, joins = [], [], [], []
        for number, column in enumerate(self._columns, 1):
            name = quote_literal(column)
            attnum = f"%{5 + number}$L::int2"
            description_check = _HAS_ORIGINAL_DESCRIPTION.format(number=attnum, name=name)
            description_checks.append(_IF_COLUMN_EXISTS.format(number=attnum, check=description_check))
            number_check = f"{_COLUMN_NAME.format(table='TG_RELID', number=attnum)} = {name}"
            number_checks.append(_IF_COLUMN_EXISTS.format(number=attnum, check=number_check))
            marked_column = find_column.format(table="TG_RELID", marker=f"'%2$s_{number}'")
            marker_checks.append(f"{marked_column} = {name}::name")
            join = _JOIN_COLUMN.format(
                marked_column=marked_column,
                attribute_name=_COLUMN_NAME.format(table="attrelid", number="attnum"),
                name=name,
                number=number,
                channel=quote_literal(self._channel),
            )
            joins.append(join)

        numbers = range(1, len(self._columns) + 1)
        joined_values = [f"column{number}.value" for number in numbers]
        # The subquery hides the value from the planner, which would otherwise make a new plan for each one.
        remembered_values = [f"(SELECT version[{number}])" for number in numbers]
        # Without columns, one row is enough to tell that TRUNCATE changes something.
        limit = "" if self._columns else " LIMIT 1"
        return _BODY.format(
            skip_detached_partition=_SKIP_DETACHED_PARTITION if is_partitioned else "",
            name_of_table=_NAME_OF_ROOT if is_partitioned else _NAME_OF_TABLE,
            has_original_descriptions=_all(description_checks),
            numbers_show_original_names=_all(number_checks),
            markers_show_original_names=_all(marker_checks),
            old_values=", ".join(_as_texts(self._columns_of("OLD"))),
            new_values=", ".join(_as_texts(self._columns_of("NEW"))),
            announce_statement=_ANNOUNCE_STATEMENT.format(
                update=self._announce_transition_tables("old_rows", "new_rows"),
                insert=self._announce_transition_tables("new_rows"),
                delete=self._announce_transition_tables("old_rows"),
            ),
            join_columns="".join(joins),
            before_source=quote_literal(f" {self._before_values()}{_select(joined_values)} FROM "),
            after_source=quote_literal(limit + _ANNOUNCEMENTS_AFTER_VALUES),
            select_versions=quote_literal(f"SELECT ARRAY(SELECT ARRAY[{', '.join(_as_texts(joined_values))}] FROM "),
            announce_version=self._announce(_select(remembered_values)),
            remembered_bytes_max=REMEMBERED_BYTES_MAX,
        )

    def sample_announcement_template(self) -> str:
        """Return a statement that announces a made-up row, with the placeholder for the outbox."""
        return self._announce(_select(["''"] * len(self._columns)))

    def _columns_of(self, row: str) -> list[str]:
        return [f"{row}.{quote_name(column).replace('%', '%%')}" for column in self._columns]

    def _announce_transition_tables(self, *tables: str) -> str:
        select = _select(self._columns_of("changed"))
        return self._announce(" UNION ALL ".join(f"{select} FROM {table} AS changed" for table in tables))

    def _announce(self, values_query: str) -> str:
        """Return a statement that inserts one row into the outbox for each channel that ``values_query`` leads to."""
        return f"INSERT INTO %1$s {self._before_values()}{values_query}{_ANNOUNCEMENTS_AFTER_VALUES}"

    def _before_values(self) -> str:
        values = (f"value{number}" for number in range(1, len(self._columns) + 1))
        segments = (_SEGMENT.format(value=value, needs_escape=_NEEDS_ESCAPE) for value in values)
        name = _concatenate(self._texts, segments)
        # A realm is not escaped, or it would differ from that of the tenant's tokens. The node refuses an invalid one.
        realm = _concatenate(self._realm_texts or [""], values)
        realm_field = ", 'realm', realm" if self._realm_texts else ""
        return _ANNOUNCEMENTS_BEFORE_VALUES.format(
            name=name, realm=realm, realm_field=realm_field, spread=PARTITIONS - 1
        )


def _concatenate(texts: list[str], values: Iterator[str]) -> str:
    """Return an expression for ``texts`` with the next of ``values`` between each two."""
    parts = [quote_literal(texts[0]) + "::text"]
    for text in texts[1:]:
        parts += [next(values), quote_literal(text)]
    return " || ".join(parts)


def _all(conditions: list[str]) -> str:
    # Without parentheses, PL/pgSQL would take the THEN of a CASE for that of its IF.
    return f"({' AND '.join(conditions) or 'true'})"


def _select(values: list[str]) -> str:
    return "SELECT " + ", ".join(f"{text} AS value{number}" for number, text in enumerate(_as_texts(values), 1))


def _as_texts(values: list[str]) -> list[str]:
    """Return expressions for ``values`` as text, cut to a length that is still too long for a name.

    A channel without columns gets one constant, so that no list in SQL is empty.
    """
    # A column's own collation could take different values for equal, or refuse regular expressions.
    return [f'left({value}::text COLLATE "C", {NAME_BYTES_MAX + 1})' for value in values or ["''"]]
