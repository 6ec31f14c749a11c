"""Tensors in flight between stages: their shapes, their encoding and their delivery."""
