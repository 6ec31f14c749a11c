"""The life of a node: drain, pause, notices, duplicates of its identity."""
