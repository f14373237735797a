"""Layers that compute each row from that row alone. docs/design/layers.md explains them."""
