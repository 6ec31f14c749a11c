"""Writes, loads and prunes a run's checkpoints, also on a full disk."""
