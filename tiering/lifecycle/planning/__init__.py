"""Collect the facts that the pure planner in plan/ needs: where each unit is, and how often it is read."""
