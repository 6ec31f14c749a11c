"""The policies of a run with a recipe, whose work is shared. Start with `planning`."""
