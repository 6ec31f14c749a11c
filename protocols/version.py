"""The release number. The build, `murmura version` and the handshake all read it from here."""

__version__ = "0.13.0"
