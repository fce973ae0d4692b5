"""Several regions on one machine: replicas of the stack behind a link that can be delayed and cut, and a witness."""

from tiering.embedded.regions.stack import RegionStack, WitnessStack

__all__ = ["RegionStack", "WitnessStack"]
