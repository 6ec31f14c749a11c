"""Changes to a run, signed by its owner. README.md describes the protocol."""
