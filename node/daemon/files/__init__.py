"""Fetches a run's model, text and shards from members, and serves them to others."""
