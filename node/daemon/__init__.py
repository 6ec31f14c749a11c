"""Layer 3: a running node. It joins a run, trains, and answers its peers and its operator."""
