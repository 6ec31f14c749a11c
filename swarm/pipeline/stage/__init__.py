"""The stage that a node hosts: `host` admits a call, `server` queues it, `model` computes it.

`state` builds or fetches the stage, and applies each committed step.
"""
