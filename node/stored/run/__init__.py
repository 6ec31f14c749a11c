"""A run on this node: how it was chosen, its members, and where its files are."""
