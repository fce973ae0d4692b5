"""General helpers for any Tiering process, such as atomic file writes and polling. They import no database driver."""
