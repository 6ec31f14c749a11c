"""The service that spreads amendments, and fetches what the next phase needs."""
