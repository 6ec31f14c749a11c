"""Gossip averaging: each peer's local decisions. No torch, no clock, no I/O."""
