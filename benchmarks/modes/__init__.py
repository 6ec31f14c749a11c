"""Gossip and mixtures of experts, compared with the collective mode on real daemons."""
