"""The week of a run of routed experts."""
