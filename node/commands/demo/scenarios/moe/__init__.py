"""The `moe` demo: five nodes train a byte transformer with remote FFN experts; one dies, one joins.

scenario            the scenario, from the run file to the verdict
plan                the run and its fault schedule
cluster             node snapshots
baseline            validates the swarm's models, and trains a baseline on the same samples
figures             the metrics, their bounds, and a message for each violation
"""
