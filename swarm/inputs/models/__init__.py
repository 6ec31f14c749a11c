"""Models that can be split into pipeline stages."""
