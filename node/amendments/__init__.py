"""Amendments on one node: owner keys, drafting and storage. `node.amendments.spreading.service` spreads them."""
