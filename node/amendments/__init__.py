"""Amendments on one node: creating, storing, spreading and applying them."""
