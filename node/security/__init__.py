"""Access control: the allowlist, bans, evidence of misbehavior and the peer filter."""
