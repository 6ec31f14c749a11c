"""What a peer trains in a round: fixed steps, a quota of its own data, or a planned share."""
