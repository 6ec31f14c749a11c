"""A machine with several devices as one peer."""
