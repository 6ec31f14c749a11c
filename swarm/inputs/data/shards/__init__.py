"""A corpus of shards, of which a node fetches and tokenizes only what it is about to train on."""
