"""Finds, calls and serves experts.

A Hugging Face layer makes one call per host: `trunk.layer_client` -> `layer_calls` -> `layer_host`.
"""
