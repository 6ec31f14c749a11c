"""What protects a peer's outer state from Byzantine members: nothing, screening or audits."""
