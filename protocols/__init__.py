"""Wire messages and decision logic. Pure: no clock, I/O, tensors or randomness of its own."""
