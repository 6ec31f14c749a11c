"""Ask a model the questions of a dataset, and count the right answers."""
