"""The settings of the embedded Prefect server and of its clients."""

from __future__ import annotations

from pathlib import Path

import certifi

from tiering.embedded import write_private

# No outbound requests: disables server and client telemetry, and promotions in the UI.
QUIET = {
    "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
    "DO_NOT_TRACK": "1",
    "PREFECT_SERVER_UI_SHOW_PROMOTIONAL_CONTENT": "false",
    "GX_ANALYTICS_ENABLED": "false",
}
# Measured on two cores: the server then drains the events of 1000 tasks in 3–6 s instead of 18–24 s.
SERVER_TUNING = {
    "PREFECT_SERVER_SERVICES_TASK_RUN_RECORDER_BATCH_SIZE": "100",
    "PREFECT_SERVER_SERVICES_TASK_RUN_RECORDER_READ_BATCH_SIZE": "100",
    "PREFECT_SERVER_SERVICES_TASK_RUN_RECORDER_FLUSH_INTERVAL": "1",
    "PREFECT_SERVER_SERVICES_EVENT_PERSISTER_BATCH_SIZE": "200",
    "PREFECT_SERVER_SERVICES_EVENT_PERSISTER_READ_BATCH_SIZE": "100",
    "PREFECT_SERVER_SERVICES_TRIGGERS_READ_BATCH_SIZE": "100",
    "PREFECT_SERVER_SERVICES_DB_VACUUM_ENABLED": "events,flow_runs",
    # On a busy machine, the database exceeds the default timeouts of 5 and 10 seconds.
    "PREFECT_SERVER_DATABASE_CONNECTION_TIMEOUT": "30",
    "PREFECT_SERVER_DATABASE_TIMEOUT": "60",
    # Prefect lists all time zones for each schedule that it reads: instantly from tzdata, in 7 ms from system files.
    "PYTHONTZPATH": "",
    "MALLOC_ARENA_MAX": "2",
    # By default the UI calls the server's own address, which a browser behind a tunnel or a proxy cannot reach.
    "PREFECT_SERVER_UI_API_URL": "/api",
}
# These loops run every 5 to 20 s by default, also in an idle server. None of them starts a run.
SERVER_LOOPS = {
    "PREFECT_SERVER_SERVICES_LATE_RUNS_LOOP_SECONDS": "30",
    "PREFECT_SERVER_SERVICES_PAUSE_EXPIRATIONS_LOOP_SECONDS": "30",
    "PREFECT_SERVER_SERVICES_CANCELLATION_CLEANUP_LOOP_SECONDS": "60",
    "PREFECT_SERVER_SERVICES_CLEANUP_RECONCILER_LOOP_SECONDS": "60",
    "PREFECT_SERVER_SERVICES_FOREMAN_LOOP_SECONDS": "30",
    "PREFECT_SERVER_SERVICES_REPOSSESSOR_LOOP_SECONDS": "60",
    "PREFECT_SERVER_EVENTS_PROACTIVE_GRANULARITY": "PT15S",
}
QUERY_SECONDS = "PREFECT_WORKER_QUERY_SECONDS"
# Written to .env, so that `prefect` commands in the project use them too.
CLIENT_TUNING = {
    # A poll updates every deployment, and that WAL is archived. Scheduled runs are fetched 10 s before they are due.
    QUERY_SECONDS: "3",
    "PREFECT_FLOWS_HEARTBEAT_FREQUENCY": "30",
    # Clients would first request a CSRF token, which this server does not issue: it requires a login instead.
    "PREFECT_CLIENT_CSRF_SUPPORT_ENABLED": "false",
}
# Written to .env unless the user has configured plugins. See deployments/prefect_plugin.py.
PLUGIN = {"PREFECT_PLUGINS_ENABLED": "true", "PREFECT_PLUGINS_ALLOW": "tiering"}


def minimal_ca_bundle(directory: Path) -> dict[str, str]:
    """Write a CA bundle with one certificate, and return the variable that makes Prefect's clients use it.

    This saves time. Every Prefect client parses the CA bundle, even though the local server uses plain HTTP, and a flow
    run creates twenty clients. With the full bundle, a short run needs 50% more CPU time (decision 28).
    """
    authority = directory / "authority.pem"
    if not authority.exists():
        end = "-----END CERTIFICATE-----\n"
        directory.mkdir(parents=True, exist_ok=True)
        write_private(authority, Path(certifi.where()).read_text(encoding="utf-8").partition(end)[0] + end)
    return {"PREFECT_API_SSL_CERT_FILE": str(authority)}
