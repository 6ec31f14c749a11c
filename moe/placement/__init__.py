"""Decides which node hosts each expert, and keeps it available when hosts fail or leave."""
