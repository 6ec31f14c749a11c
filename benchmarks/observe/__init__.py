"""The overhead of monitoring a node."""
