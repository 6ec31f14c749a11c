"""Whole daemons and their commands on simulated machines, reproducibly and in virtual time."""
