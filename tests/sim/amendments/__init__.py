"""Amendments under kills, partitions, conflicts and forgeries."""
