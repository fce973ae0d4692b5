"""The demo. Read `story` first; `tour` has the scenes of the default demo, and `full` those of the long one."""
