"""`make regions`: two regions, a witness and clients on separate hosts, under a seeded schedule of faults."""
