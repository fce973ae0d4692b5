"""Encode the lists of documents moved out of MongoDB, and detect when those lists are wrong. There is no I/O."""
