"""Verified rounds: members sign and recompute each other's work, and prove any cheating."""
