"""The `routed` mode: trains this member's expert, and replicates everyone's."""
