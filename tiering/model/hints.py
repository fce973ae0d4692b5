"""Hints that errors of several packages share."""

LIFT_HOLD_HINT = (
    "`tiering hold list` shows the name of the hold. "
    "When the hold is no longer needed, lift it with `tiering hold lift HOLD --reason TEXT`, and try again."
)
