"""The invariants of a week, checked from outside the nodes."""
