"""Members keep copies of all stages, so that a run survives the loss of a stage's only host."""
