"""The step ledger: consensus on a pipeline's members and steps, so that each microbatch counts exactly once.

README.md in this directory describes the protocol and defines its terms. The modules here are what all
parts share; begin with `view` (members, quorums, records) and `messages`.

steps      who computes and counts each microbatch, and the all-reduce
members    admissions, suspicions, placement and rebalancing
routing    the trainer, and its choice of replicas
consensus  a peer's roles, the leader, elections and catching up
recovery   a lost majority, a fork, and a restart from disk
copies     every stage on every disk
audits     recomputing stages from those copies
"""
