"""Distributed training runtime: model hosting, pipeline, averaging, tensors and state."""

from murmura.protocols.earlier_names import redirect

redirect(__name__)
