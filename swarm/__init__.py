"""Training together: hosting, pipeline, averaging, tensors, state."""

from murmura.protocols.earlier_names import redirect

redirect(__name__)
