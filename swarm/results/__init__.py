"""What a run leaves behind, and how it is used: exports, expert libraries and generation."""
