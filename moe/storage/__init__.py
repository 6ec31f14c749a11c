"""The states of experts on a node's disk: its own, its backups and those that it starts from."""
