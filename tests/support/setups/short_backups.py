"""Ways to get a backup that is intact, but has less than its source."""

from contextlib import contextmanager


@contextmanager
def hidden_from_base_backups(execute, data_dir):
    """Create the table `hidden` with a stray init fork, which makes a base backup skip its rows as unlogged."""
    execute("CREATE TABLE public.hidden AS SELECT generate_series(1, 5000) n")
    [(path,)] = execute("SELECT pg_relation_filepath('public.hidden')")
    fork = data_dir / f"{path}_init"
    fork.touch()
    fork.chmod(0o666)
    try:
        yield
    finally:
        fork.unlink()
        execute("DROP TABLE public.hidden")


def republish(catalogue, backup):
    """Replace a backup's record."""
    catalogue.vault.discard([f"catalogue/{backup.store}/{backup.source}/{backup.backup_id}/UPLOADED"])
    catalogue.publish(backup)
