"""The model around the experts: its gates and layers, and how trainers train and average it."""
