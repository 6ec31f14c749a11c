"""The daemon's answers to control commands."""
