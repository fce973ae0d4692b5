"""Control database servers through Kubernetes operators and AWS services. `port.py` defines the interfaces."""
