"""The `gossip` demo: eight peers with whole models and separate shards match training on all data.

scenario            the scenario, from the run file to the verdict
plan                the run and its fault schedule
cluster             node snapshots
baseline            single-process baselines: all data, each shard, and the swarm without correction
simulated           the production cores and arithmetic in virtual time, with the demo's events
figures             the metrics, their bounds, and a message for each violation
"""
