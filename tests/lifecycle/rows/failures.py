"""Make the seal or the checkpoint of an ordinary table fail."""

from tests.support.setups.shop import write_suite

TRIGGER = """CREATE OR REPLACE FUNCTION {0}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {2}; END $$;
             CREATE OR REPLACE TRIGGER {0} {1} EXECUTE FUNCTION {0}()"""


def interrupt(shop, table, at_id):
    """Leave a seal half done: the batch that has this row fails."""
    when = f"BEFORE DELETE ON {table} FOR EACH ROW WHEN (OLD.id = {at_id} AND current_setting('tiering.moving') = 'on')"
    shop.own(TRIGGER.format("stop", when, "RAISE 'stopped'"))
    assert "stopped" in shop.run(table).err
    shop.own(f"DROP TRIGGER stop ON {table}")
    assert 0 < shop.count(f"hot.{table}_sealed") < at_id


def require_positive(shop, dataset, column):
    write_suite(shop.directory / "deployments" / "own.json", column)
    shop.add_key(dataset, "suite: own.json")
