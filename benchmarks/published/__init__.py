"""Published checkpoints, and above all mixtures."""
