"""The daemon: composition root, transport and DHT processes, control socket and CLI."""

from murmura.protocols.earlier_names import redirect

redirect(__name__)
