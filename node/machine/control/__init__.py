"""The control socket, through which the node's user sends CLI commands to a running daemon."""
