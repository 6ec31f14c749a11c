"""Who is a member, and of which stage: admissions, suspicions, placement and rebalancing."""
