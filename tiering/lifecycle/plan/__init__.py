"""The decisions of the lifecycle as pure functions, without I/O, clock or randomness. Start with moves.py."""
