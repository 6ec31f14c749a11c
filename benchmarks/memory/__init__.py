"""Peak memory of real daemons with large models."""
