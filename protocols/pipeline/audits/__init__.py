"""Members recompute one another's stages from the copies, and undo the work of a faulty host."""
