"""Amendments on one node: owner keys, drafting and storage. `node.assembly.amendments` spreads them."""
