"""Outer methods compared on loss, traffic and time over slow links."""
