"""Amendments on one node: owner keys, drafting and storage. `spreading` sends them to members."""
