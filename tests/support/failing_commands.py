"""Make a command fail at the moment when it writes a certain audit row."""

from contextlib import contextmanager


@contextmanager
def at_audit_row(site, condition, statement):
    """Run a PL/pgSQL statement in the transactions that write such an audit row."""
    script = f"""CREATE FUNCTION public.interfere() RETURNS trigger LANGUAGE plpgsql
                     AS $$BEGIN {statement}; RETURN NEW; END$$;
                 CREATE TRIGGER interfere BEFORE INSERT ON tiering.audit FOR EACH ROW WHEN ({condition})
                     EXECUTE FUNCTION public.interfere()"""
    site.sql(script, database="warm")
    yield
    site.sql("DROP FUNCTION public.interfere CASCADE", database="warm")


def fail_at(site, words, condition):
    with at_audit_row(site, condition, "RAISE 'on purpose'"):
        assert site.tiering(*words).code
