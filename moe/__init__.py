"""Decentralized mixture of experts (Learning@home, arXiv:2002.04013) with experts on other nodes.

Each part imports only those before it.

planning     defaults and forecasts, without torch
huggingface  a `transformers` mixture, divided into its trunk and its experts
calls        finds, calls and serves experts
trunk        gates, layers and the model around the experts, and its training
storage      the states of experts on a node's disk
checks       finds faulty hosts
placement    which node hosts each expert, and replicas
result       the final model, leaving, and exports
mode         combines these into a training mode; `script` does so for a user's own model
"""
