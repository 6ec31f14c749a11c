"""Published checkpoints: their facts, stand-ins for their files, and trials of `murmura new`."""
