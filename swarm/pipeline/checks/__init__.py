"""Recomputing other members' work, to find those whose results are wrong."""
