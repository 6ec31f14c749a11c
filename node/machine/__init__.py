"""Layer 1: what a node is regardless of its run. Host, transport, DHT, reachability and lifecycle."""
