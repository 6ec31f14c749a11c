"""Memory, traffic and speed of a pipeline, as forecast and as measured."""
