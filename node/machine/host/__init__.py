"""The node's host machine: files, clock, resource limits and service manager."""
