"""Group averaging, compared with hivemind's DecentralizedAverager."""
