"""A run's access control: the allowlist, and evidence of misbehavior."""
