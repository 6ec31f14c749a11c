"""Hosts a torch module: forward, backward with recomputation, optimizers, batching, compute thread."""
