"""The data lifecycle: move units between the hot, warm and cold tiers, verify each copy, and expire old data.

The driver of a move is at the top. Read api.py, then steps.py, movers.py, effects.py and one transition, such as
tables/warm_to_cold.py. The folders hold the rest by subject:

- what is due: plan/ (pure) and planning/
- the transitions: tables/, rows/, documents/, lake/ and retention/, with their checkpoints/
- superseded copies: sweep/ destroys them, and undo/ brings them back (undo_effects.py)
- what moves cost and save on disk: space/
- other work on cold units: maintenance/ (read_copies.py)
- what moves rely on: schema/, definitions/, integrity/ and compliance/
"""
