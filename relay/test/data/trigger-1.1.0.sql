-- What Outbox.create_trigger("card", "board.{board_id}") executes in relay 1.1.0.
DO E'
DECLARE
    watched regclass \x3a= E\x27"card"\x27;
    function_name text;
    insert_into text;
    check_table text;
    item record;
BEGIN
    FOR item IN SELECT tgname, tgfoid FROM pg_trigger WHERE tgrelid = watched AND starts_with(tgname, \x27relay_announce_6d71dbf5fa9a6b8c_\x27) LOOP
        function_name \x3a= item.tgfoid\x3a\x3aregprocedure;
        EXECUTE format(\x27DROP TRIGGER \x25I ON \x25s\x27, item.tgname, watched);
    END LOOP;
    IF function_name IS NOT NULL THEN
        EXECUTE \x27DROP FUNCTION \x27 || function_name;
    END IF;

    -- A missing column should fail the migration, and not the first write after it.
    EXECUTE E\x27SELECT left(changed."board_id"\x5cx3a\x5cx3atext COLLATE "C", 256) AS value0 FROM \x27 || watched || \x27 AS changed LIMIT 0\x27;

    SELECT format(\x27INSERT INTO \x25s.\x25I (method, payload, partition) \x27, relnamespace\x3a\x3aregnamespace, relname)
    INTO insert_into FROM pg_class WHERE oid = E\x27"relay_outbox"\x27\x3a\x3aregclass;
    SELECT format(\x27\x25s.relay_announce_6d71dbf5fa9a6b8c_\x25s()\x27, relnamespace\x3a\x3aregnamespace, left(encode(digest, \x27hex\x27), 16))
    INTO function_name FROM pg_class, sha256(convert_to(relname, \x27UTF8\x27)) AS digest WHERE oid = watched;

    -- A later GRANT on all functions lets other roles attach this one to their own tables, whose casts it would run.
    -- The watched table is recognized for as long as it keeps either its name or its owner.
    SELECT format(
        \x27IF (TG_TABLE_SCHEMA, TG_TABLE_NAME) <> (\x25L, \x25L) THEN \x27
        \x27IF (SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = TG_RELID) NOT IN (current_user, \x25L) THEN \x27
        \x27RAISE insufficient_privilege USING MESSAGE = \x27\x27this trigger is for another table; create it again\x27\x27; \x27
        \x27END IF; END IF;\x27,
        nspname, relname, pg_get_userbyid(relowner)
    ) INTO check_table FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE pg_class.oid = watched;

    -- A dropped table leaves its function behind. Replacing that would keep its owner and its permissions.
    IF to_regprocedure(function_name) IS NOT NULL THEN
        EXECUTE \x27DROP FUNCTION \x27 || function_name;
    END IF;
    -- A plan is kept for the session, so one that was made for many rows would otherwise be compiled at each write.
    EXECUTE format(
        \x27CREATE FUNCTION \x25s RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER \x27
        \x27SET search_path = pg_catalog, pg_temp SET jit = off AS \x25L\x27,
        function_name,
        format(
            \x27BEGIN \x255$s IF TG_OP = \x27\x27INSERT\x27\x27 THEN \x251$s \x252$s; \x27
            \x27ELSIF TG_OP = \x27\x27DELETE\x27\x27 THEN \x251$s \x253$s; \x27
            \x27ELSE \x251$s \x254$s; \x27
            \x27END IF; RETURN NULL; END\x27,
            insert_into, E\x27
    SELECT \x5cx27publish\x5cx27, json_build_object(\x5cx27channel\x5cx27, channel, \x5cx27text\x5cx27, \x5cx27changed\x5cx27), -1 - floor(random() * 1024)
    FROM (SELECT E\x5cx27board.\x5cx27 || 
    CASE WHEN value0 !~ 
    CASE getdatabaseencoding() WHEN \x5cx27UTF8\x5cx27 THEN E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f-\x5cx5c\x5cx5cx9f]\x5cx27 ELSE E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f]\x5cx27 END THEN value0 ELSE (
        SELECT string_agg(
            CASE WHEN letter !~ 
    CASE getdatabaseencoding() WHEN \x5cx27UTF8\x5cx27 THEN E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f-\x5cx5c\x5cx5cx9f]\x5cx27 ELSE E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f]\x5cx27 END THEN letter
            ELSE upper(regexp_replace(encode(convert_to(letter, \x5cx27UTF8\x5cx27), \x5cx27hex\x5cx27), \x5cx27..\x5cx27, E\x5cx27\x5cx25\x5cx5c\x5cx5c&\x5cx27, \x5cx27g\x5cx27)) END,
            \x5cx27\x5cx27 ORDER BY place
        ) FROM unnest(string_to_array(value0, NULL)) WITH ORDINALITY AS letters (letter, place)
    ) END || E\x5cx27\x5cx27 AS channel FROM (SELECT DISTINCT * FROM (SELECT left(changed."board_id"\x5cx3a\x5cx3atext COLLATE "C", 256) AS value0 FROM new_rows AS changed) AS every) AS each_once OFFSET 0) AS channels
    WHERE octet_length(channel) <= 255\x27, E\x27
    SELECT \x5cx27publish\x5cx27, json_build_object(\x5cx27channel\x5cx27, channel, \x5cx27text\x5cx27, \x5cx27changed\x5cx27), -1 - floor(random() * 1024)
    FROM (SELECT E\x5cx27board.\x5cx27 || 
    CASE WHEN value0 !~ 
    CASE getdatabaseencoding() WHEN \x5cx27UTF8\x5cx27 THEN E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f-\x5cx5c\x5cx5cx9f]\x5cx27 ELSE E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f]\x5cx27 END THEN value0 ELSE (
        SELECT string_agg(
            CASE WHEN letter !~ 
    CASE getdatabaseencoding() WHEN \x5cx27UTF8\x5cx27 THEN E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f-\x5cx5c\x5cx5cx9f]\x5cx27 ELSE E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f]\x5cx27 END THEN letter
            ELSE upper(regexp_replace(encode(convert_to(letter, \x5cx27UTF8\x5cx27), \x5cx27hex\x5cx27), \x5cx27..\x5cx27, E\x5cx27\x5cx25\x5cx5c\x5cx5c&\x5cx27, \x5cx27g\x5cx27)) END,
            \x5cx27\x5cx27 ORDER BY place
        ) FROM unnest(string_to_array(value0, NULL)) WITH ORDINALITY AS letters (letter, place)
    ) END || E\x5cx27\x5cx27 AS channel FROM (SELECT DISTINCT * FROM (SELECT left(changed."board_id"\x5cx3a\x5cx3atext COLLATE "C", 256) AS value0 FROM old_rows AS changed) AS every) AS each_once OFFSET 0) AS channels
    WHERE octet_length(channel) <= 255\x27, E\x27
    SELECT \x5cx27publish\x5cx27, json_build_object(\x5cx27channel\x5cx27, channel, \x5cx27text\x5cx27, \x5cx27changed\x5cx27), -1 - floor(random() * 1024)
    FROM (SELECT E\x5cx27board.\x5cx27 || 
    CASE WHEN value0 !~ 
    CASE getdatabaseencoding() WHEN \x5cx27UTF8\x5cx27 THEN E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f-\x5cx5c\x5cx5cx9f]\x5cx27 ELSE E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f]\x5cx27 END THEN value0 ELSE (
        SELECT string_agg(
            CASE WHEN letter !~ 
    CASE getdatabaseencoding() WHEN \x5cx27UTF8\x5cx27 THEN E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f-\x5cx5c\x5cx5cx9f]\x5cx27 ELSE E\x5cx27[\x5cx25.*\x5cx5c\x5cx5cx01-\x5cx5c\x5cx5cx1f\x5cx5c\x5cx5cx7f]\x5cx27 END THEN letter
            ELSE upper(regexp_replace(encode(convert_to(letter, \x5cx27UTF8\x5cx27), \x5cx27hex\x5cx27), \x5cx27..\x5cx27, E\x5cx27\x5cx25\x5cx5c\x5cx5c&\x5cx27, \x5cx27g\x5cx27)) END,
            \x5cx27\x5cx27 ORDER BY place
        ) FROM unnest(string_to_array(value0, NULL)) WITH ORDINALITY AS letters (letter, place)
    ) END || E\x5cx27\x5cx27 AS channel FROM (SELECT DISTINCT * FROM (SELECT left(changed."board_id"\x5cx3a\x5cx3atext COLLATE "C", 256) AS value0 FROM old_rows AS changed UNION ALL SELECT left(changed."board_id"\x5cx3a\x5cx3atext COLLATE "C", 256) AS value0 FROM new_rows AS changed) AS every) AS each_once OFFSET 0) AS channels
    WHERE octet_length(channel) <= 255\x27, check_table
        )
    );

    -- Whoever may execute the function can attach it to a table of their own. Default privileges can allow that too.
    EXECUTE format(\x27REVOKE ALL ON FUNCTION \x25s FROM PUBLIC\x27, function_name);
    FOR item IN
        SELECT grantee FROM pg_proc, aclexplode(proacl) WHERE oid = function_name\x3a\x3aregprocedure AND grantee <> proowner
    LOOP
        EXECUTE format(\x27REVOKE ALL ON FUNCTION \x25s FROM \x25s\x27, function_name, item.grantee\x3a\x3aregrole);
    END LOOP;

    FOR item IN VALUES
        (\x27insert\x27, \x27NEW TABLE AS new_rows\x27),
        (\x27update\x27, \x27OLD TABLE AS old_rows NEW TABLE AS new_rows\x27),
        (\x27delete\x27, \x27OLD TABLE AS old_rows\x27)
    LOOP
        EXECUTE format(
            \x27CREATE TRIGGER \x25I AFTER \x25s ON \x25s REFERENCING \x25s FOR EACH STATEMENT EXECUTE FUNCTION \x25s\x27,
            \x27relay_announce_6d71dbf5fa9a6b8c_\x27 || item.column1, item.column1, watched, item.column2, function_name
        );
    END LOOP;
END'
