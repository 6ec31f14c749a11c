"""Finds faulty hosts: `calls.samples` and `probes` -> `recompute` -> `spot_check` -> `accusing`."""
