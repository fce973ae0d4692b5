"""`tiering lake serve`: let PostgreSQL read cold rows."""

from __future__ import annotations

from tiering.cli import output
from tiering.cli.common import Json, run_in_foreground


def serve(as_json: Json = False) -> None:
    """Serve cold rows to PostgreSQL's postgres_fdw.

    The views of datasets with `cold_rows: read` need it, and `tiering up` starts one for them. It listens on
    TIERING_LAKE_SERVICE_LISTEN. See docs/reference/lake-service.md.

    Examples:
        tiering lake serve
    """
    from tiering.lake_service.service import LakeService

    document = run_in_foreground(LakeService(output.note))
    output.emit(document, as_json, output.record_table("", document))
