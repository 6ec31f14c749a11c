"""The service that starts, announces and follows the later runs of a team."""
