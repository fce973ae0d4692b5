"""What the fork server of test children imports in advance: their worlds, and the checkpoint validator."""

import tests.support.setups.personal_data  # noqa: F401
from tiering.lifecycle.checkpoints.gx import ensure_gx_imported

ensure_gx_imported()
