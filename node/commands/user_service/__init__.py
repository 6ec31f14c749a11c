"""`murmura service`: a node in the background, under systemd or launchd."""
