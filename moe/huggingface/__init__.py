"""A `transformers` mixture, divided into its trunk and its experts. Knows nothing of peers.

model       builds the library's trunk without experts, and single experts
expert_pass both passes of a call through a host's experts, computed by grouped_experts
layer       the module that replaces `mlp.experts`
overlap     computes one microbatch while others wait for hosts
rows        the tensors of a call, and their encoding
stacking    the whole model's parameters, one layer at a time
"""
