"""What a node stores about its teams, and how it starts in one of their later runs."""
