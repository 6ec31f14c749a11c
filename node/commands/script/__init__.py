"""The Python API, which runs a node inside a training script."""
