"""Whole jobs by the clock of their user."""
