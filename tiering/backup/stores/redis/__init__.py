"""Reading Redis's append-only files, and copying keys between servers."""
