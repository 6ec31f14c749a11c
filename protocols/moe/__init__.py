"""Decentralized mixture of experts (Learning@home, arXiv:2002.04013), without tensors, clock or I/O.

uid            expert names: grid positions, and the prefixes under which the DHT lists them
generation     numbers that order an expert's successive hosts
settings       the `[moe]` table of a run file
messages       expert calls, and the records that hosts publish in the DHT
view           a cache of the DHT: which experts are alive, and where
search         beam search over that view, and the prefixes it still has to look up
lookups        scheduling of prefix lookups
announcements  the records that this node publishes in the DHT
dispatch       per-host deadlines and backoff
admission      which calls a host accepts, by generation and version
placement      expert hosting, keepers, adoption of orphans and conflict resolution
assignment     the deterministic order of nodes for each expert
evidence       an expert's observed hosts, and which of its snapshots are trusted
membership     the run's nodes and their availability
events         events and effects of placement
store          the snapshots that a node keeps for others
checks         the bound on gradients, strikes, accusations and exclusions
"""
