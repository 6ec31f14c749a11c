"""Node lifecycle: draining, pausing, preemption notices and duplicate identity detection."""
