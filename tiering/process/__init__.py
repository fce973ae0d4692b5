"""What any of our processes may need, whatever its feature. It imports no driver."""
