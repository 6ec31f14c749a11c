"""Stored models: their transfer, their records, and which of them counts."""
