"""Requests and replies between peers, and the ports that carry them."""
