"""What a node records about a run: metrics and contributions, on disk and in exports."""
