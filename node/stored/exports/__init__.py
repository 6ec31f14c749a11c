"""Exports from a node's state directory, without a running node."""
