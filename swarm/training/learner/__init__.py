"""Local training of a whole model: its data, batches, inner optimizer and evaluation."""
