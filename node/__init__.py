"""The daemon: composition root, transport and directory processes, control socket, command line."""

from murmura.protocols.earlier_names import redirect

redirect(__name__)
