"""What a run's owner signs: amendments, and a team's later runs."""
