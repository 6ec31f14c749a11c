"""The runs in a state directory: listing and exporting them without a running node."""
