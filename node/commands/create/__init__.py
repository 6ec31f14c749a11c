"""`murmura new`: writes a run file for a dataset and a model. `run_file` has the steps in order."""
