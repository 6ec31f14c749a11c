"""Pipeline mode (SWARM): the shell that connects `protocols.pipeline` to tensors and the network.

A microbatch passes through the subpackages in this order:

1. `trainer` reads it, and calls one replica of each stage.
2. `transfer` carries its activations forward, and their gradients back.
3. `stage` computes both passes, and counts the gradient exactly once.
4. `reduction` averages the step's gradient among the replicas, and `checks` recomputes parts of it.
5. `stage.state` applies the optimizer step, once the members have committed it.

`peer` connects these parts to the cores, and `recovery` takes over when members fail.
"""
