"""Distributed training. Each part imports only those before it.

runtime      calls, tensors, averaging, hosted modules and stored state
inputs       data, tokenizers and models
training     one member's objectives, local steps and evaluation
mode         the interface between a node and a training mode; `mode_info` has its metadata
results      exports, expert libraries and generation through stages
whole_model  what the modes share in which every member has the whole model

The modes are `collective`, `gossip`, `pipeline` and `routed`. The fifth is the package `moe`.
"""
