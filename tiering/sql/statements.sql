-- Classify the statement that is inserting a row, from its text. A trigger has no other way to tell ON CONFLICT DO
-- NOTHING from a plain INSERT, or an omitted column from a NULL (docs/decisions/0041-late-writes.md). Whatever these
-- functions do not recognize is classified as `other`, which never changes a stored row. Every statement is idempotent.

-- Split SQL into tokens, each with one space before and after it. Comments are removed, a string becomes 0, brackets
-- become parentheses, and an identifier that needs its quotes becomes @ and its bytes in hex. What cannot be read
-- becomes a single quote.
CREATE OR REPLACE FUNCTION tiering.sql_tokens(statement text) RETURNS text LANGUAGE plpgsql STABLE AS $body$
DECLARE
    letter  CONSTANT text := '(?:[A-Za-z_]|[^[:ascii:]])';
    escaped CONSTANT text := $r$'(?:[^'\\]|\\.|'')*'(?:\s*\n\s*'(?:[^'\\]|\\.|'')*')*$r$;
    remark  text;
    dollars text;
    tokens  text;
    mark    text;
BEGIN
    FOR depth IN 1..3 LOOP
        remark := '/[*](?:[^*/]|[*](?!/)|/(?![*])' || coalesce('|' || remark, '') || ')*[*]/';
    END LOOP;
    -- One alternative for each tag in the text, because a back reference would make the whole expression slow.
    SELECT string_agg(format('|[$]%1$s[$](?:[^$]|[$](?!%1$s[$]))*[$]%1$s[$]', substr(tag[1], 2)), '') INTO dollars
    FROM (SELECT DISTINCT regexp_matches(statement, format('[$](?:%1$s(?:%1$s|[0-9])*)?(?=[$])', letter), 'g') LIMIT 20)
        AS tags (tag);
    SELECT string_agg(CASE
            WHEN t IN ('''', '"', '$', '/*') THEN ''''
            WHEN left(t, 2) IN ('--', '/*') THEN ''
            WHEN right(t, 1) = '''' OR left(t, 1) = '$' THEN '0'
            WHEN left(t, 1) <> '"' THEN translate(lower(t COLLATE "C"), E'[]@\t\n\r\f\x0b', '()#     ')
            WHEN quote_ident(btrim(t, '"')) = substr(t, 2, length(t) - 2) THEN btrim(t, '"')
            ELSE '@' || encode(convert_to(replace(substr(t, 2, length(t) - 2), '""', '"'), 'UTF8'), 'hex')
        END, ' ') INTO tokens
    FROM regexp_matches(statement, concat_ws('|',
            $r$--[^\n\r]*$r$, remark || coalesce(dollars, ''), '"(?:[^"]|"")*"', '[eE]' || escaped,
            CASE current_setting('standard_conforming_strings') WHEN 'on' THEN $r$'(?:[^']|'')*'$r$ ELSE escaped END,
            format('%1$s(?:%1$s|[0-9$])*', letter), $r$[\s0-9(),.:]+$r$, '[$][0-9]+', '/[*]', '.'), 'g') AS found (m),
        LATERAL (SELECT m[1]) AS token (t);
    FOREACH mark IN ARRAY ARRAY['(', ')', ',', '.', ':'] LOOP
        tokens := replace(tokens, mark, ' ' || mark || ' ');
    END LOOP;
    RETURN concat(' ', array_to_string(array_remove(string_to_array(tokens, ' '), ''), ' '), ' ');
END $body$;

-- The tokens of a string of statements, followed by those of the prepared statements that it executes.
CREATE OR REPLACE FUNCTION tiering.sql_tokens_with_prepared(statements text) RETURNS text LANGUAGE plpgsql STABLE AS $body$
DECLARE
    tokens text := ' ;' || tiering.sql_tokens(statements);
BEGIN
    IF tokens LIKE '% execute %' THEN
        SELECT concat(tokens, string_agg(';' || tiering.sql_tokens(statement), '')) INTO tokens
        FROM pg_prepared_statements
        WHERE name IN (SELECT (tiering.sql_names(m[1], ','))[1] FROM regexp_matches(tokens, ' execute ([^ ]+)', 'g') m);
    END IF;
    RETURN tokens;
END $body$;

-- The names in a list of identifier tokens, such as `a , b` or `hot . bars`.
CREATE OR REPLACE FUNCTION tiering.sql_names(tokens text, separator text) RETURNS text[] LANGUAGE sql STABLE
RETURN ARRAY(
    SELECT CASE WHEN t ~ '^@[0-9a-f]+$' THEN convert_from(decode(substr(t, 2), 'hex'), 'UTF8') ELSE t END::name::text
    FROM unnest(string_to_array(btrim(tokens), ' ' || separator || ' ')) AS t);

-- The relation that a name stands for under a search path; null if there is none.
CREATE OR REPLACE FUNCTION tiering.sql_relation(tokens text, path text[]) RETURNS oid LANGUAGE plpgsql STABLE AS $body$
DECLARE
    parts CONSTANT text[] := tiering.sql_names(tokens, '.');
    last  CONSTANT integer := cardinality(parts);
BEGIN
    RETURN (SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
            WHERE c.relname = parts[last]::name
              AND CASE last WHEN 1 THEN n.nspname::text = ANY (path) ELSE n.nspname = parts[last - 1] END
            ORDER BY array_position(path, n.nspname::text) LIMIT 1);
END $body$;

CREATE OR REPLACE FUNCTION tiering.column_names(relation oid) RETURNS text[] LANGUAGE plpgsql STABLE AS $body$
BEGIN
    RETURN ARRAY(SELECT attname::text FROM pg_attribute
                 WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped ORDER BY attnum);
END $body$;

-- The tokens up to the end of the statement or subquery that they start in. Nested parentheses become a question mark.
CREATE OR REPLACE FUNCTION tiering.sql_outline(tokens text) RETURNS text LANGUAGE plpgsql STABLE AS $body$
DECLARE
    depth integer := 0;
    kept  text[] := '{}';
    token text;
BEGIN
    FOREACH token IN ARRAY string_to_array(btrim(split_part(tokens, ' ; ', 1)), ' ') LOOP
        depth := depth + (token = '(')::integer;
        EXIT WHEN depth = 0 AND token = ')';
        IF depth < 2 OR (depth = 2 AND token = '(') THEN
            kept := kept || CASE depth WHEN 2 THEN '?' ELSE token END;
        END IF;
        depth := depth - (token = ')')::integer;
    END LOOP;
    RETURN ' ' || array_to_string(kept, ' ') || ' ';
END $body$;

-- The number of columns in the outline of an INSERT's VALUES or query; null if the text does not show it.
CREATE OR REPLACE FUNCTION tiering.sql_width(source text, path text[], has_with boolean) RETURNS integer
LANGUAGE plpgsql STABLE AS $body$
DECLARE
    items text;
    named text;
BEGIN
    IF source LIKE ' values ( %' THEN
        items := split_part(source, ' ) ', 1) || ' ';
    ELSIF source ~ '^ (select|with|table) ' THEN
        named := coalesce(
            substring(source FROM '^ select [*] from jsonb?_populate_record(?:set)? [(] null : : ([^,]+) , [^()]*[)] '
                                  '(?:where .*)?$'),
            substring(source FROM '^ (?:table|select [*] from) ([^ (]+(?: [.] [^ ]+)?) '
                                  '(?:(?:where|order|limit) .*)?$'));
        IF named IS NOT NULL AND NOT has_with THEN
            RETURN nullif(cardinality(tiering.column_names(tiering.sql_relation(named, path))), 0);
        END IF;
        items := regexp_replace(source,
            '[(][^()]*[)]|(?:is (?:not )?distinct from|(?<= )(?:as|[.]) [^ (*]+)', '?', 'g');
        items := regexp_replace(substring(items FROM ' select (.*)'),
            ' (from|where|union|intersect|except|order by|group by|window|returning) .*', ' ');
    END IF;
    RETURN CASE WHEN items !~ '[*] (,|$)' THEN cardinality(string_to_array(items, ',')) END;
END $body$;

-- The columns that a DO UPDATE SET list copies from EXCLUDED; null if it does anything else.
CREATE OR REPLACE FUNCTION tiering.sql_assigned(list text) RETURNS text[] LANGUAGE plpgsql STABLE AS $body$
DECLARE
    item    CONSTANT text := '(?:[^ ]+ = excluded [.] [^ ]+'
        '|[(] [^()]+ [)] = (?:row )?[(] excluded [.] [^ ]+(?: , excluded [.] [^ ]+)* [)])';
    targets text;
    sources text;
BEGIN
    IF list !~ format('^%1$s(?: , %1$s)*$', item) THEN
        RETURN NULL;
    END IF;
    targets := regexp_replace(list, ' = (excluded [.] [^ ]+|(row )?[(][^()]*[)])', '', 'g');
    SELECT string_agg(m[1], ' , ') INTO sources FROM regexp_matches(list, 'excluded [.] ([^ ]+)', 'g') AS m;
    RETURN CASE WHEN replace(replace(targets, '( ', ''), ' )', '') = sources THEN tiering.sql_names(sources, ',') END;
END $body$;

-- Whether an outline, from after the table's name and alias, is a plain INSERT or COPY of PostgreSQL 18. Later syntax,
-- such as ON CONFLICT DO SELECT, may be meant to leave an existing row alone.
CREATE OR REPLACE FUNCTION tiering.is_plain_insert(rest text) RETURNS boolean LANGUAGE sql IMMUTABLE
RETURN rest ~ '^( [(][^()]*[)])?( overriding [^ ]+ value)?( [(])? (values|default values|select|with|table|from|[?]) '
    AND rest !~ ' on conflict (?![.=] )'
    AND coalesce(substring(rest FROM '^(?: [(][^()]*[)])? from (?:program )?[^ ]+ (?:with )?([(][^()]*)'), '') !~ (
        '[(,] (?!(format|freeze|delimiter|null|default|header|quote|escape|force_not_null|force_null|on_error'
        '|reject_limit|encoding|log_verbosity) )');

-- Classify the outline of an INSERT or COPY, from after its table's name. `columns` are those of that table or view.
--   action   insert, nothing (DO NOTHING), update (DO UPDATE of columns from EXCLUDED) or other
--   given    the columns that it writes to an existing row
--   unsure   those of them that it may have omitted after all: by DEFAULT, or `from_end` of a row of unknown width
CREATE OR REPLACE FUNCTION tiering.classify_insert(rest text, columns text[], path text[], has_with boolean)
RETURNS jsonb LANGUAGE plpgsql STABLE AS $body$
DECLARE
    given text[];
    width integer;
BEGIN
    IF rest LIKE '% do nothing %' THEN
        RETURN '{"action": "nothing"}';
    ELSIF rest LIKE '% do update set %' THEN
        given := tiering.sql_assigned(btrim(split_part(split_part(rest, ' do update set ', 2), ' returning ', 1)));
        RETURN CASE WHEN given <@ columns THEN jsonb_build_object('action', 'update', 'given', given) END;
    END IF;
    rest := regexp_replace(rest, '^ as [^ ]+', '');
    IF NOT tiering.is_plain_insert(rest) THEN
        RETURN NULL;
    ELSIF rest ~ '^ [(] (?!(select|with|table|[?]) |values [?])' THEN
        given := tiering.sql_names(substr(split_part(rest, ' ) ', 1), 3), ',');
    ELSIF rest LIKE ' from %' THEN
        given := columns;
    ELSE
        width := tiering.sql_width(regexp_replace(rest, '^ overriding [^ ]+ value', ''), path, has_with);
        given := columns[:coalesce(width, cardinality(columns))];
        IF width IS NULL AND rest NOT LIKE '% default %' THEN
            RETURN jsonb_build_object('action', 'insert', 'given', given, 'unsure', given, 'from_end', true);
        END IF;
    END IF;
    RETURN CASE WHEN given <@ columns THEN jsonb_strip_nulls(jsonb_build_object(
        'action', 'insert', 'given', given, 'unsure', CASE WHEN rest LIKE '% default %' THEN given END)) END;
END $body$;

-- Whether writing to a relation writes the same columns of a hot table: it is that table, its late partition, or a
-- view that only selects its columns. Null if rules or a view's query may write something else.
CREATE OR REPLACE FUNCTION tiering.writes_to(relation oid, late regclass) RETURNS boolean
LANGUAGE plpgsql STABLE AS $body$
DECLARE
    rules CONSTANT name[] := ARRAY(SELECT rulename FROM pg_rewrite WHERE ev_class = relation);
    named text;
BEGIN
    IF rules = '{}' THEN
        RETURN coalesce(relation IN (late, pg_partition_root(late)), false);
    ELSIF rules = '{_RETURN}' THEN
        named := substring(tiering.sql_tokens(pg_get_viewdef(relation)) FROM
            '^ select (?:(?:[^ ]+ [.] )?[^ ]+ (?:, )?)(?:(?<=, )(?:[^ ]+ [.] )?[^ ]+ (?:, )?)*from ([^ ]+ [.] [^ ]+) ');
        RETURN CASE WHEN named IS NOT NULL THEN tiering.writes_to(tiering.sql_relation(named, '{}'), late) END;
    END IF;
    RETURN NULL;
END $body$;

-- Whether the outline of an INSERT has an ON CONFLICT clause that may apply to a unique index without the whole key.
CREATE OR REPLACE FUNCTION tiering.has_other_arbiter(rest text, hot regclass, key text[]) RETURNS boolean
LANGUAGE plpgsql STABLE AS $body$
DECLARE
    clause CONSTANT text := ' ' || split_part(rest, ' on conflict ', 2);
    listed CONSTANT text[] := tiering.sql_names(substring(clause FROM '^ [(]([^()]*)[)]'), ',');
    named  CONSTANT text[] := tiering.sql_names(substring(clause FROM '^ on constraint ([^ ]+)'), ',');
BEGIN
    RETURN clause LIKE '% do %' AND NOT key <@ listed AND EXISTS (
        SELECT FROM pg_index x JOIN pg_class i ON i.oid = x.indexrelid
        WHERE x.indrelid = hot AND x.indisunique AND (named = '{}' OR i.relname = named[1]) AND NOT key <@ ARRAY(
            SELECT attname::text FROM pg_attribute
            WHERE attrelid = hot AND attnum = ANY (x.indkey[:x.indnkeyatts - 1])));
END $body$;

-- Classify a string of statements, as classify_insert does, or as `unchecked` if one has_other_arbiter.
-- Which of them is running cannot be known, so all that may insert into the late partition have to agree.
-- `path` is the writer's search path.
CREATE OR REPLACE FUNCTION tiering.classify(statements text, late regclass, key text[], path text[], is_copy boolean)
RETURNS jsonb LANGUAGE plpgsql STABLE AS $body$
DECLARE
    other    CONSTANT jsonb := '{"action": "other"}';
    tokens   CONSTANT text := tiering.sql_tokens_with_prepared(statements);
    hot      name;
    ts       text;
    verb     text;
    piece    text;
    named    text;
    target   oid;
    is_ours  boolean;
    verdict  jsonb;
    agreed   jsonb;
BEGIN
    IF strpos(tokens, '''') > 0 THEN
        RETURN other;
    END IF;
    SELECT c.relname, a.attname INTO hot, ts FROM pg_partitioned_table p JOIN pg_class c ON c.oid = p.partrelid
        JOIN pg_attribute a ON (a.attrelid, a.attnum) = (p.partrelid, p.partattrs[0])
    WHERE p.partrelid = pg_partition_root(late);
    FOREACH verb IN ARRAY CASE WHEN is_copy THEN '{; copy}' ELSE '{insert into, merge into, update}' END::text[] LOOP
        FOREACH piece IN ARRAY (string_to_array(tokens, ' ' || verb || ' '))[2:] LOOP
            piece := regexp_replace(piece, '^(only|binary) ', '') || ' ';
            named := substring(piece FROM '^[^ ]+(?: [.] [^ ]+)*');
            CONTINUE WHEN verb = 'update' AND named = 'set';
            target := tiering.sql_relation(named, path);
            is_ours := tiering.writes_to(target, late);
            CONTINUE WHEN NOT is_ours;
            piece := tiering.sql_outline(substr(piece, length(named) + 1));
            CONTINUE WHEN is_copy AND piece !~ '^( [(][^()]*[)])? from ';
            -- An UPDATE inserts a row if it moves it to another partition.
            CONTINUE WHEN verb = 'update' AND is_ours AND ts <> ALL (
                tiering.sql_names(replace(btrim(split_part(piece, ' where ', 1)), ' ', ' , '), ','));
            IF is_ours AND tiering.has_other_arbiter(piece, pg_partition_root(late), key) THEN
                RETURN '{"action": "unchecked"}';
            END IF;
            verdict := CASE WHEN is_ours AND verb IN ('insert into', '; copy') THEN tiering.classify_insert(
                piece, tiering.column_names(target), path, tokens ~ ' with (?!time zone|ordinality)') END;
            IF verdict IS NULL OR verdict <> agreed THEN
                RETURN other;
            END IF;
            agreed := verdict;
        END LOOP;
    END LOOP;
    -- INSERT ... WHERE NOT EXISTS and its relatives look for the row in the hot table, which no longer has it.
    IF agreed ->> 'action' = 'insert' AND tokens ~ ' (not exists|not in|except|(left|right|full)( outer)? join) '
        AND EXISTS (SELECT FROM regexp_matches(
            tokens, ' (?:from|join|update|table) (?:only )?(?:(?!live |warm )[^ ]+ [.] )?([^ ]+)', 'g'
        ) m WHERE tiering.sql_names(m[1], '.') = ARRAY[hot::text]) THEN
        RETURN other;
    END IF;
    RETURN coalesce(agreed, other);
END $body$;

-- The text of the statement that fired a trigger, given the trigger's PG_CONTEXT without its own line. The patterns
-- rely only on what the translations of these lines have in common.
CREATE OR REPLACE FUNCTION tiering.running_statement(context text) RETURNS text LANGUAGE plpgsql STABLE AS $body$
DECLARE
    quote  CONSTANT text := '(?:"|[^[:ascii:]] ?)';
    opener CONSTANT text := $r$^[^"$:\n]{0,20}SQL[^"$:\n]{0,20}"|^[ A-Za-z-]*SQL[ A-Za-z-]*[^[:ascii:]] ?$r$;
    inside CONSTANT text := regexp_replace(context, opener, '');
    bodies text;
BEGIN
    IF inside = context THEN
        RETURN current_query();
    END IF;
    -- For a function in SQL the context has only its name.
    SELECT string_agg(coalesce(pg_get_function_sqlbody(p.oid), p.prosrc), E'\n;') INTO bodies
    FROM pg_proc p JOIN pg_language l ON l.oid = p.prolang
    WHERE l.lanname = 'sql' AND p.proname = substring(left(inside, 70) FROM '^([^"]+)" ')::name;
    RETURN coalesce(bodies, (regexp_split_to_array(inside, quote || $r$\n[^\n"]{0,20}PL/[A-Za-z]$r$))[1]);
END $body$;

CREATE OR REPLACE FUNCTION tiering.refuse_old_snapshot(dataset text) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
    RAISE EXCEPTION 'could not serialize access: rows of % have moved since this transaction began', dataset
        USING ERRCODE = 'serialization_failure', HINT = 'Retry the transaction.';
END $body$;
