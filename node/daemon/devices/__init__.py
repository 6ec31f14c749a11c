"""A node for each device of a machine, started by one command."""
