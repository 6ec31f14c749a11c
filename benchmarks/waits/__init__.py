"""The time that people wait for each command, beside plain scripts that do the same work."""
