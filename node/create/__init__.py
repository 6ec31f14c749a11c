"""`murmura new`: writes a run file for a dataset and a model."""
