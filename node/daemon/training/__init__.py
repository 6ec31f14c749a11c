"""Runs a mode on this node, or what replaces it on a helper and during a pause."""
