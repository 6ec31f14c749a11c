"""What `gossip` and `collective` share: modes in which every peer has a whole model."""
