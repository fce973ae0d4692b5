-- TRUNCATE would empty only the hot tier (stores/postgres/truncate_guard.py). The arguments are the dataset and its
-- topmost parent. If the ledger is in another database, the trigger exists only while there are moved rows. A
-- database that was loaded from a schema dump has neither units nor a mark.
CREATE FUNCTION tiering.refuse_truncate() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    has_ledger     boolean := to_regclass('tiering.unit') IS NOT NULL;
    has_moved_rows boolean := NOT has_ledger AND EXISTS (SELECT FROM tiering.hot_mark);
    waiting        regclass;
BEGIN
    -- In the order in which rows move, so that a commit in between cannot hide them.
    FOR waiting IN
        SELECT oid FROM pg_class WHERE relnamespace = 'hot'::regnamespace AND NOT relispartition
           AND relname IN (TG_ARGV[0] || '_late', TG_ARGV[0] || '_sealed') ORDER BY relname
    LOOP
        EXECUTE format('SELECT $1 OR EXISTS (SELECT FROM %s)', waiting) INTO has_moved_rows USING has_moved_rows;
    END LOOP;
    IF has_ledger AND NOT has_moved_rows THEN
        has_moved_rows := EXISTS (SELECT FROM tiering.unit
                                  WHERE dataset = TG_ARGV[0] AND tier <> 'expired' AND row_count > 0);
    END IF;
    IF has_moved_rows THEN
        RAISE EXCEPTION 'cannot truncate %, because that would not delete its moved rows', TG_RELID::regclass
            USING ERRCODE = 'object_not_in_prerequisite_state',
                  HINT = CASE WHEN TG_ARGV[0] = TG_ARGV[1]
                      THEN format('To delete the rows of all tiers, run `tiering delete %s --where true`.', TG_ARGV[1])
                      ELSE format('First bring them back with `tiering untier %s`.', TG_ARGV[1]) END;
    END IF;
    RETURN NULL;
END $$;
