"""Changes to a run, signed by its owner. docs/amending.md describes the protocol."""
