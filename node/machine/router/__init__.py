"""Has the home router forward a port to this node. Only the default gateway is believed."""
