"""The end of a run: its final model, missing experts, members that leave, and exports."""
