"""Wire messages and decision logic. Pure: no clock, I/O, tensors or randomness of its own."""

from murmura.protocols.earlier_names import redirect

redirect(__name__)
