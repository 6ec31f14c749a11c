"""I/O shell of the `gossip` mode: tensors and networking for the core in `protocols.gossip`."""
