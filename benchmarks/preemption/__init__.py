"""The cost of preemption and resuming, measured on real daemons."""
