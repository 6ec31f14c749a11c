"""Pipeline mode (SWARM): the shell that connects the cores of `protocols.pipeline` to tensors and the network.

A microbatch passes through `trainer_shell` (calls), `stage_host` (validation and the tally), `stage_server` (the compute
queue) and `hosted_stage` (forward and backward passes). `committing` and `reduction` then all-reduce its gradient, and
`stage_state` applies the optimizer step.
"""
