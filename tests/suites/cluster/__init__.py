"""`make kubernetes`: the Kubernetes commands of the manual, on a cluster with one node."""
