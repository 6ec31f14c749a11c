"""Chat formats: what a chat template writes around messages, as data. Torch-free."""
