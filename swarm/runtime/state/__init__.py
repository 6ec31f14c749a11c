"""Model state as bytes: snapshots, checkpoints and transfer to joining peers."""
