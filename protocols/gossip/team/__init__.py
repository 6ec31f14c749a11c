"""What gossip peers decide together: their shares of the work, their pace and the final model."""
