"""A light client that queries a node from a machine that does not run one."""
