"""Memory, traffic and speed of a pipeline, for placement and for `murmura plan`."""
