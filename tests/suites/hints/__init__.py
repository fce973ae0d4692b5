"""Every command in a hint or in the manual can be run, and every hint that changes data is followed by a test."""
