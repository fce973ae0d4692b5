"""Kubernetes operators and AWS services that manage database servers. `port.py` has their interfaces."""
