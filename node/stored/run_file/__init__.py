"""Reads a run file, and explains its mistakes."""
