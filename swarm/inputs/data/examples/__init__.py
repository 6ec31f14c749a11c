"""Read datasets as they are published, as a stream of examples. Torch-free."""
