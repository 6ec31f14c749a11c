"""Matchmaking, and consensus on which vectors an average includes. No torch, clock or I/O."""
