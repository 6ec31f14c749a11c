"""What a node is regardless of its run: identity, network, limits, clock and lifecycle."""
