"""What a running node tells its operator: status, probes, heartbeat, terminal and HTTP."""
