"""Training data: reading, validation and partitioning among peers."""
