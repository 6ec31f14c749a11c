"""Starts, supervises and talks to p2pd, the go-libp2p transport, natively from trio."""
