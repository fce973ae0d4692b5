"""What children of tests find imported and ready: the worlds they open, and the judge of their units."""

import tests.erasure.erase_world  # noqa: F401
from tiering.lifecycle import checkpoints

checkpoints.prepare()
