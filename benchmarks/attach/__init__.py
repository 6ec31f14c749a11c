"""The loss and step overhead of `murmura.attach`."""
