"""The examples of a run as tokens: stored, split and sampled."""
