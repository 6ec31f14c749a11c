"""Gossip peers that divide the work and end with one model."""
