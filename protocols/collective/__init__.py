"""The decisions of a DiLoCo peer: when to train, average and catch up. No torch, clock or I/O."""
