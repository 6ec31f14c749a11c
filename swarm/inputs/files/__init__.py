"""Content-addressed sharing of a run's files, such as model weights or text, among its members.

Does not import torch, because a node serves files before it trains and while it is paused.
"""
