"""Log rotation, while a server keeps its log open."""

from deployments.runtime.housekeeping import Housekeeping
from deployments.runtime.logs import SIZE_BYTES_MAX, rotate_logs


def test_a_log_that_is_open_stays_bounded_and_keeps_its_newest_lines(tmp_path):
    logs = tmp_path / "logs"
    logs.mkdir()
    (logs / "quiet.log").write_text("little")
    with (logs / "postgres.log").open("ab", buffering=0) as server:  # as `processes.spawn` opens it
        for letter in b"abc":
            server.write(bytes([letter]) * SIZE_BYTES_MAX)
            assert rotate_logs(tmp_path) == [logs / "postgres.log"]
        server.write(b"d")
    assert {log.name: (log.read_bytes()[:1], log.stat().st_size) for log in logs.iterdir()} == {
        "quiet.log": (b"l", 6),
        "postgres.log": (b"d", 1),
        "postgres.log.1": (b"c", SIZE_BYTES_MAX),
        "postgres.log.2": (b"b", SIZE_BYTES_MAX),
    }


def test_housekeeping_rotates_the_logs_of_regions_too(tmp_path, monkeypatch):
    log = tmp_path / "regions" / "west" / "logs" / "s3.log"
    log.parent.mkdir(parents=True)
    log.write_bytes(bytes(SIZE_BYTES_MAX))
    for name in ("TIERING_STACK_DIR", "TIERING_SCRATCH_DIR"):
        monkeypatch.setenv(name, str(tmp_path))
    lines = []
    Housekeeping(lines.append).run_chores()
    assert (lines[0], log.stat().st_size) == (f"rotated {log}", 0)
