"""A machine's part in one run: its state, its contributions and its recorded metrics."""
