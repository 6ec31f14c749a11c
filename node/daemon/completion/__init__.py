"""The end of a run on this node: waiting for members, exporting and exiting."""
