"""Pure decisions: the framing of messages, what a command can touch, and what a stub records."""
