"""Finds a run's members, fetches the run from them, and collects their names."""
