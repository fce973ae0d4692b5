"""Advice texts that are shown in the error messages of several packages."""

FAULT_HINT = "This is probably a fault in Tiering. Please report it with this message."
RETRY_HINT = "Scheduled runs retry automatically. If you ran a command, run it again."
RETRY_OR_REPORT_HINT = "Try again. If the error repeats, report it as a fault in Tiering."
DAMAGED_FILE_HINT = (
    "The file is probably damaged. To find and repair damaged data files on S3, see `tiering scrub --help`."
)
DAMAGED_DATA_HINT = (
    "A stored file is probably damaged. If you were reading or moving old data, find the file with `tiering fsck "
    "--deep`. If you were using a backup, run `tiering backups verify`."
)
FSCK_HINT = "To compare Tiering's records with the stored data, run `tiering fsck`."
SERVER_DOWN_HINT = "Check that the server is running. For the embedded servers, run `tiering stack status`."

MOVED_LAKE_HINT = (
    "Correct TIERING_LAKE or TIERING_LAKE_BUCKET. If you have moved Tiering's data files to that location, run "
    "`tiering reconcile`."
)
LAKE_TO_S3_HINT = "Keep the lake on S3. To move a directory there, run `tiering lake move s3://BUCKET/PREFIX`."
NEEDS_S3_HINT = "Remove that key from the policy file, or keep the lake on S3."
