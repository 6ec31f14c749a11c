"""The shell of `protocols.pipeline.copies`: writes, sends and stores the copies of stages."""
