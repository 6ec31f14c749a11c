"""The composition root: builds a node's parts, and starts and stops them in order."""
