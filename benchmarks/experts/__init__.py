"""Routed experts that members train apart, against pooled training and averaging."""
