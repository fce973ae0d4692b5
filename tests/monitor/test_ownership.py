"""What `make clean` decides while the ledger cannot be read. tests/stores/owner/test_copies.py has a running stack."""

import pytest

from tests.support.setups.installation import Installation
from tiering.embedded.external_services import PORT_NAMES
from tiering.embedded.state import StackState
from tiering.monitor.ownership import find_reasons_to_keep


@pytest.mark.parametrize(
    ("external", "is_kept"),
    [
        ({}, False),
        ({"HOT_PG_URL": "postgresql://127.0.0.1:1/shop"}, True),
        ({"HOT_MONGO_URL": "mongodb://127.0.0.1:1/shop"}, True),
        ({"HOT_PG_URL": None, "WARM_PG_URL": None}, True),  # they were exported in another shell
    ],
)
def test_a_stopped_stack_is_kept_if_its_lake_may_have_rows_of_an_external_server(tmp_path, external, is_kept):
    stack_dir = tmp_path / ".stack"
    site = Installation(tmp_path)
    for service in ("postgres", "s3"):
        (stack_dir / service).mkdir(parents=True)
    postgres, s3 = (StackState(stack_dir).port(PORT_NAMES.get(service, service)) for service in ("postgres", "s3"))
    settings = dict.fromkeys(("HOT_PG_URL", "WARM_PG_URL"), f"postgresql://127.0.0.1:{postgres}/trading")
    settings |= {"S3_URL": f"http://127.0.0.1:{s3}", "S3_ACCESS_KEY": "key", "S3_SECRET_KEY": "secret"} | external
    (tmp_path / ".env").write_text("".join(f"TIERING_{name}={value}\n" for name, value in settings.items() if value))
    site.set_policy()
    with site.entered():
        assert bool(find_reasons_to_keep(stack_dir)) is is_kept
