"""Simulate several regions on one machine, for tests and demos of failover.

Each region has its own embedded servers. They replicate over a link that can be delayed or cut, and a witness bucket
records which region is the primary.
"""

from tiering.embedded.regions.stack import RegionStack, WitnessStack

__all__ = ["RegionStack", "WitnessStack"]
