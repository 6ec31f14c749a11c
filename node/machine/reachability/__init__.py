"""Keeps this machine connected: dial-back checks, hole punching and replacing dead connections."""
