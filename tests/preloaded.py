"""What the fork server of test children imports in advance: their worlds, and the checkpoint validator."""

import tests.erasure.erase_world  # noqa: F401
from tiering.lifecycle import checkpoints

checkpoints.prepare()
