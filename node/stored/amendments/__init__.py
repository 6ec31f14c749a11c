"""Amendments on one node: owner keys, drafting and storage."""
