"""Advice texts for error messages that are used in more than one package."""

LIFT_HOLD_HINT = (
    "To find the name of the hold, run `tiering hold list`. When the hold is no longer needed, lift it with "
    "`tiering hold lift HOLD --reason TEXT`, and try again."
)

RUN_AGAIN_HINT = (
    "Such a conflict is usually temporary. Wait for the other operation to finish, and run the command again."
)
