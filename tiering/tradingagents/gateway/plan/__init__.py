"""The MongoDB proxy's logic that needs no I/O: parsing messages, and deciding which archived documents they need."""
