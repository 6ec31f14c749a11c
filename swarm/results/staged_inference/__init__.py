"""Generation through pipeline stages: a server with KV caches, and a client without weights."""
