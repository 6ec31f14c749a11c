"""Fault-tolerant all-reduce: codecs, sharding, robust means and the exchange over the network."""
